//! The rule that each large dependency is named only by the modules that wrap it.

use super::scanner::{File, Finding};

/// Each large dependency, and the only places in `src/` that may name it.
pub(super) const WRAPPERS: &[(&str, &[&str])] = &[
    ("raft", &["src/core/consensus/"]),
    ("protobuf", &["src/core/consensus/"]),
    ("slog", &["src/core/consensus/"]),
    (
        "rocksdb",
        &[
            "src/core/engine/old_log.rs",
            "src/core/engine/rocks.rs",
            "src/core/engine/rocks_frozen.rs",
            "src/core/engine/rocks_options.rs",
            "src/core/engine/rocks_scrub.rs",
            "src/core/engine/rewrites.rs",
        ],
    ),
    (
        "prometheus",
        &[
            "src/wire/api/",
            "src/wire/transport/",
            "src/core/replica/counters.rs",
            "src/core/replica/families.rs",
        ],
    ),
    (
        "hyper",
        &["src/wire/api/", "src/wire/transport/", "src/wire/net/", "src/ops/admin/client.rs"],
    ),
    ("bcrypt", &["src/wire/api/services/", "src/core/store/stock/"]),
    ("ring", &["src/core/store/snapshot/sha256.rs", "src/wire/api/tokens/keys.rs", "src/net/tls/"]),
    ("rsa", &["src/wire/api/tokens/keys.rs", "src/net/tls/"]),
    ("p256", &["src/wire/api/tokens/keys.rs", "src/net/tls/"]),
    ("p384", &["src/wire/api/tokens/keys.rs", "src/net/tls/"]),
    ("p521", &["src/wire/api/tokens/keys.rs", "src/net/tls/"]),
    ("ed25519_dalek", &["src/wire/api/tokens/keys.rs"]),
    ("rustls", &["src/net/tls/"]),
    ("tokio_rustls", &["src/net/tls/"]),
    ("x509_parser", &["src/net/tls/"]),
    ("rcgen", &["src/server/dropin/self_signed.rs", "src/node/pki/", "src/net/tls/"]),
    (
        "axum",
        &[
            "src/wire/api/",
            "src/wire/transport/",
            "src/wire/net/",
            "src/server/",
            "src/ops/",
            "src/node/",
        ],
    ),
    ("serde_saphyr", &["src/server/config/"]),
    ("hickory_proto", &["src/wire/net/dns"]),
    ("age", &["src/archive/codec.rs"]),
    ("lz4", &["src/core/store/rows/codec.rs"]),
    ("zstd", &["src/archive/codec.rs"]),
    ("object_store", &["src/archive/bucket/", "src/archive/credentials.rs"]),
    ("clap", &["src/cli/"]),
    ("termina", &["src/cli/top/"]),
    ("etcd_client", &["src/state/"]),
    (
        "tonic",
        &[
            "src/wire/api/",
            "src/wire/transport/",
            "src/wire/net/",
            "src/core/replica/peers.rs",
            "src/core/refusals.rs",
            "src/server/",
            "src/ops/",
            "src/node/",
            "src/cli/",
            "src/state/",
            "src/net/",
            "src/wire/fuzz/",
            "src/proto/generated.rs",
        ],
    ),
    (
        "tokio",
        &[
            "src/main.rs",
            "src/core/tasks.rs",
            "src/archive/bucket/",
            "src/archive/tests/",
            "src/upkeep/",
            "src/server/",
            "src/ops/",
            "src/node/",
            "src/cli/",
            "src/state/",
            "src/net/",
            "src/wire/api/",
            "src/wire/transport/",
            "src/wire/net/",
            "src/core/replica/",
        ],
    ),
];

pub(super) fn doors(files: &[File]) -> Vec<Finding> {
    let mut found = Vec::new();
    for file in files.iter().filter(|file| file.is_source()) {
        for (dependency, open) in WRAPPERS {
            let shut = !open.iter().any(|place| file.path.starts_with(place));
            for at in file.uses_of(dependency).into_iter().filter(|_| shut) {
                let open = open.join(", ");
                let advice = format!("`{dependency}` may be named only in {open}: ask there");
                found.push(file.at(at, advice));
            }
        }
    }
    found
}
