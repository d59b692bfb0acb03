//! Code about the code: layers, wrappers, sizes, names and bans.
//!
//! The tables come first: they are the rules of the house as data, and a change
//! of a rule is a change of a row. Then the rules, each a function from source
//! text to findings. `tidy/scanner.rs` tells code from prose, and
//! `tidy/proof.rs` shows that every rule can fail. Deliberately not here: what
//! the compiler, clippy or rustfmt refuse by themselves.

#[path = "tidy/features.rs"]
mod features;
#[path = "tidy/links.rs"]
mod links;
#[path = "tidy/modules.rs"]
mod modules;
#[path = "tidy/proof.rs"]
mod proof;
#[path = "tidy/routes.rs"]
mod routes;
#[path = "tidy/scanner.rs"]
mod scanner;
#[path = "tidy/wrappers.rs"]
mod wrappers;

use std::path::Path;

use scanner::{File, Finding, read_house, words};
use wrappers::{WRAPPERS, doors};

/// Which layers of `core` and `wire` a layer may import besides itself, from the top down. The
/// compiler keeps the order of the crates.
const LAYERS: &[(&str, &[&str])] = &[
    ("cli", &["api", "transport", "net", "refusals", "store"]),
    ("node", &["api", "transport", "net", "refusals", "replica", "store", "engine"]),
    ("ops", &["api", "transport", "net", "refusals", "replica", "store", "engine"]),
    ("server", &["api", "transport", "net", "refusals", "replica", "store", "engine"]),
    ("archive", &["net", "replica", "store", "engine"]),
    ("fuzz", &["api", "transport", "net", "replica", "store", "engine"]),
    ("api", &["transport", "net", "refusals", "replica", "store"]),
    ("state", &[]),
    ("transport", &["net", "refusals", "replica", "store"]),
    ("net", &["refusals"]),
    ("upkeep", &["replica", "store", "engine"]),
    ("refusals", &["replica", "store"]),
    ("replica", &["consensus", "store", "engine"]),
    ("consensus", &["engine"]),
    ("store", &["engine"]),
    ("engine", &[]),
    ("budget", &[]),
    ("tasks", &[]),
    ("proto", &[]),
];

/// The modules that every layer may import. The last three exist only in tests.
const OPEN_TO_ALL: [&str; 5] = ["budget", "tasks", "properties", "rng", "seed"];

/// The facade, the roots of two crates, and a test that serves the transport on listeners of the
/// API.
const UNLAYERED: &[&str] = &[
    "src/lib.rs",
    "src/main.rs",
    "src/build.rs",
    "src/core/lib.rs",
    "src/wire/lib.rs",
    "src/wire/transport/tests/nodes.rs",
];

/// Words of code that are not wanted in some places, and what to do instead.
struct Ban {
    words: &'static [&'static str],
    inside: &'static [&'static str],
    except: &'static [&'static str],
    instead: &'static str,
}

const PURE: &[&str] = &["src/core/store/", "src/core/consensus/"];
const BELOW: &[&str] = &["src/core/store/", "src/core/consensus/", "src/core/engine/"];
const TIMED: &[&str] =
    &["src/core/store/", "src/core/consensus/", "src/core/engine/", "src/core/replica/"];
/// A part of the engine on RocksDB, which has its own threads and never runs in the simulator.
const PREFETCH: &str = "src/core/engine/prefetch.rs";
const ALL: &[&str] = &["src/", "tests/", "proto/"];

const BANS: &[Ban] = &[
    Ban {
        words: &["HashMap", "HashSet", "AHashMap", "AHashSet", "RandomState"],
        inside: PURE,
        except: &[],
        instead: "every member must iterate alike: use BTreeMap or BTreeSet",
    },
    Ban {
        words: &["Instant::now", "SystemTime::now", "Timestamp::now", "Zoned::now"],
        inside: TIMED,
        except: &["src/core/replica/clock.rs", PREFETCH],
        instead: "time enters through replica/clock.rs: take it as an argument",
    },
    Ban {
        words: &["thread::spawn", "thread::Builder", "thread::sleep", "thread::scope"],
        inside: BELOW,
        except: &["src/core/engine/tests.rs", PREFETCH],
        instead: "threads belong to replica/runtime.rs",
    },
    Ban {
        words: &["std::net", "rand::", "getrandom::", "Uuid::new_v4"],
        inside: PURE,
        except: &[],
        instead: "sockets and chance stay outside: take the outcome as an argument",
    },
    Ban {
        words: &[
            "tokio::time",
            "tokio::task",
            "tokio::spawn",
            "std::fs",
            "std::net",
            "Timestamp::now",
        ],
        inside: &["src/upkeep/"],
        except: &[],
        instead: "the simulator runs this: use `Host` or `Network`",
    },
    Ban {
        words: &[
            "Endpoint::from_static",
            "Endpoint::from_shared",
            "http2_only(true)",
            ".http2()",
            "conn::http2",
        ],
        inside: &["src/"],
        except: &["src/net/http2.rs"],
        instead: "all HTTP/2 servers and clients take their settings from net/http2.rs",
    },
    Ban {
        words: &["data_dir.join(", "member_dir.join(", "place.join(", ".member().join("],
        inside: &["src/server/", "src/ops/", "src/node/", "src/cli/"],
        except: &["src/server/data_dir/"],
        instead: "`DataDir` names every file of a data directory: add it to data_dir/names.rs",
    },
    Ban {
        words: &["dbg!", "todo!", "unimplemented!"],
        inside: ALL,
        except: &[],
        instead: "finish it or leave it out",
    },
    Ban {
        words: &["#[ignore", "#[should_panic"],
        inside: ALL,
        except: &[],
        instead: "a test runs and returns; tests/tiers.txt gives a slow one its switch",
    },
    Ban {
        words: &["allow(dead_code", "expect(dead_code"],
        inside: ALL,
        // Several test programs include these files, and each calls only some of the methods.
        except: &["tests/support/metrics.rs", "tests/support/network.rs", "tests/support/rng.rs"],
        instead: "code that nobody calls goes",
    },
];

/// Where a running member changes files, the functions that would follow a changed path, and the
/// files that may call them: they pin, run before the member, or work on a copy.
const PINNED: &[&str] = &[
    "src/core/",
    "src/archive/",
    "src/server/data_dir/",
    "src/server/member/",
    "src/server/migration/",
    "src/server/restore/",
    "src/server/snapshot/",
    "src/node/access/",
    "src/node/backup/",
    "src/node/data_dir/",
    "src/node/files.rs",
    "src/node/pki/",
    "src/node/runtime/",
    "src/node/space/",
];
const UNPINNED: &[&str] = &[
    "fs::write",
    "fs::copy",
    "fs::rename",
    "fs::remove_file",
    "fs::remove_dir",
    "fs::remove_dir_all",
    "fs::create_dir",
    "fs::create_dir_all",
    "File::create",
    "File::options",
    "OpenOptions::new",
];
const MAY_BE_UNPINNED: &[&str] =
    &["src/core/engine/pinned.rs", "src/server/member/lock.rs", "src/server/member/stopped.rs"];

/// Words that mark prose as unfinished.
const MARKS: &[&str] = &["TODO", "FIXME", "XXX", "HACK"];

/// Words that hide who does something. A comment names the client, the leader, the caller,
/// the writer, the watcher or the operator.
const VAGUE: &[&str] = &[
    "whoever",
    "Whoever",
    "somebody",
    "Somebody",
    "nobody",
    "Nobody",
    "anybody",
    "Anybody",
    "everybody",
    "Everybody",
];

/// Beginnings of paths that exist on one machine only.
const HOMES: &[&str] = &["/root/", "/home/", "/Users/", "/work/"];

/// Names of files that say nothing about their subject.
const EMPTY_NAMES: &[&str] =
    &["util", "utils", "helper", "helpers", "common", "manager", "handler", "misc", "v2"];

// The two limits count only code: blank lines and comments help a reader, and are free.
const FILE_LINES_MAX: usize = 600;
const FUNCTION_LINES_MAX: usize = 70;
const COLUMNS_MAX: usize = 100;
const PROSE_LINES_MIN: usize = 3;
const TEST_WORDS_MIN: usize = 3;

/// Functions that were longer before the rule came: `path name`. None joins.
const LONG_FUNCTIONS: &[&str] = &[];

/// Folders whose `mod.rs` holds code: the engine's trait is the folder's idea, and the facade
/// compiles the example of the manual.
const MODS_WITH_CODE: &[&str] = &["src/core/engine/mod.rs", "src/lib.rs"];

/// Re-exports with a limited visibility.
const IN_PART: [&str; 2] = ["(crate)", "(super)"];

/// The only test binaries, because each links RocksDB.
const TEST_BINARIES: &[&str] = &["tidy", "sim", "wire"];

type Rule = fn(&[File]) -> Vec<Finding>;

/// Every rule, by the name that its findings carry.
const RULES: &[(&str, Rule)] = &[
    ("floors", floors),
    ("order", modules::order),
    ("circles", modules::circles),
    ("doors", doors),
    ("bans", bans),
    ("pins", pins),
    ("syncs", syncs),
    ("sleeps", sleeps),
    ("opening", opening),
    ("folders", folders),
    ("names", names),
    ("sentences", sentences),
    ("sizes", sizes),
    ("functions", functions),
    ("marks", marks),
    ("actors", actors),
    ("machines", machines),
    ("manifest", manifest),
];

#[test]
fn the_house_is_tidy() {
    let files = read_house(Path::new(env!("CARGO_MANIFEST_DIR")));
    let found = inspect(&files);
    assert!(found.is_empty(), "{} findings\n{}", found.len(), found.join("\n"));
}

fn inspect(files: &[File]) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, rule) in RULES {
        for Finding { place, advice } in rule(files) {
            lines.push(format!("{name}: {place}: {advice}"));
        }
    }
    lines
}

// The rules.

fn floors(files: &[File]) -> Vec<Finding> {
    let mut found = Vec::new();
    for file in files.iter().filter(|file| file.is_source() && !UNLAYERED.contains(&&*file.path)) {
        let floor = file.floor();
        let Some((_, open)) = LAYERS.iter().find(|(name, _)| *name == floor) else {
            found.push(file.at(0, format!("`{floor}` is in no layer: add a row to LAYERS")));
            continue;
        };
        let own = (file.package() != floor).then_some("crate");
        let roots = own.into_iter().chain(["kat_core", "kat_wire"]);
        for (at, path) in roots.flat_map(|root| file.imports(root)) {
            let covers = |open: &str| path == open || path.starts_with(&format!("{open}::"));
            if !covers(floor)
                && !OPEN_TO_ALL.into_iter().any(covers)
                && !open.iter().any(|open| covers(open))
            {
                let open = if open.is_empty() { "nothing".into() } else { open.join(", ") };
                let advice = format!("`{floor}` may import {open}; not `{path}`");
                found.push(file.at(at, advice + ": move the code, or its use, to another layer"));
            }
        }
        for at in file.climbs_to_root() {
            found.push(file.at(at, "`super` leaves the layer: write `crate::`".into()));
        }
    }
    found
}

fn bans(files: &[File]) -> Vec<Finding> {
    let mut found = Vec::new();
    for file in files {
        let lies = |places: &[&str]| places.iter().any(|place| file.path.starts_with(place));
        for ban in BANS.iter().filter(|ban| lies(ban.inside) && !lies(ban.except)) {
            for word in ban.words {
                for at in words(&file.code, word) {
                    found.push(file.at(at, format!("`{word}`: {}", ban.instead)));
                }
            }
        }
    }
    found
}

/// A member changes files only in the directories that it has opened.
fn pins(files: &[File]) -> Vec<Finding> {
    let mut found = Vec::new();
    for file in files {
        let lies = |places: &[&str]| places.iter().any(|place| file.path.starts_with(place));
        for word in UNPINNED.iter().filter(|_| lies(PINNED) && !lies(MAY_BE_UNPINNED)) {
            let places = words(&file.code, word).into_iter().filter(|at| !file.is_test(*at));
            found.extend(places.map(|at| file.at(at, format!("`{word}`: use `engine::pinned`"))));
        }
    }
    found
}

/// Every sync is made in one module, which knows what else a power cut needs.
fn syncs(files: &[File]) -> Vec<Finding> {
    let mut found = Vec::new();
    let is_checked = |path: &str| path.starts_with("src/") && path != "src/core/engine/synced.rs";
    for file in files.iter().filter(|file| is_checked(&file.path)) {
        for call in [".sync_all()", ".sync_data()"] {
            let places = file.code.match_indices(call).filter(|(at, _)| !file.is_test(*at));
            found.extend(
                places.map(|(at, _)| file.at(at, format!("`{call}`: use `engine::synced`"))),
            );
        }
    }
    found
}

/// A test waits for a condition. In each test program one helper may poll. The timers of the
/// simulator take no real time.
fn sleeps(files: &[File]) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut pollers: Vec<&str> = Vec::new();
    for file in files.iter().filter(|file| !file.path.starts_with("tests/sim/")) {
        for word in ["sleep(", "sleep_until("] {
            for at in words(&file.code, word).into_iter().filter(|at| file.is_test(*at)) {
                let folder = file.path.strip_prefix("tests/").and_then(|p| p.split('/').next());
                let program = folder.map(|it| if it == "support" { "wire" } else { it });
                if let Some(program) = program.filter(|program| !pollers.contains(program)) {
                    pollers.push(program);
                } else {
                    let advice = "a test sleeps: wait for a condition, through the one helper";
                    found.push(file.at(at, advice.into()));
                }
            }
        }
    }
    found
}

fn opening(files: &[File]) -> Vec<Finding> {
    let silent = |file: &&File| match file.extension() {
        "rs" => !file.text.starts_with("//! "),
        "proto" | "js" => !file.text.starts_with("// "),
        "css" => !file.text.starts_with("/* "),
        _ => false,
    };
    let advice = "open with a comment that says what this is, why, and what is not here";
    files.iter().filter(silent).map(|file| file.at(0, advice.into())).collect()
}

/// Every folder has a `mod.rs`: prose, modules and re-exports, no other code.
/// A file may keep its `tests.rs` in a folder of its own name.
fn folders(files: &[File]) -> Vec<Finding> {
    let exists = |path: &str| files.iter().any(|file| file.path == path);
    let mut found = Vec::new();
    for file in files.iter().filter(|file| file.is_source()) {
        let folder = file.path.rsplit_once('/').map_or("", |(folder, _)| folder);
        let contents = match (folder, file.path.ends_with("/tests.rs")) {
            _ if exists(&format!("{folder}/lib.rs")) => format!("{folder}/lib.rs"),
            (_, true) if exists(&format!("{folder}.rs")) => format!("{folder}.rs"),
            _ => format!("{folder}/mod.rs"),
        };
        if !exists(&contents) {
            found.push(file.at(0, format!("its folder lacks {contents}")));
        }
        if file.path != contents {
            continue;
        }
        let prose = file.text.lines().take_while(|line| line.starts_with("//!")).count();
        if prose < PROSE_LINES_MIN {
            let advice = "a folder opens with its idea and its laws: write them at the top";
            found.push(file.at(0, advice.into()));
        }
        if MODS_WITH_CODE.contains(&file.path.as_str()) {
            continue;
        }
        for (at, item) in file.items() {
            let visible = item.strip_prefix("pub").map(|rest| {
                IN_PART.iter().find_map(|part| rest.strip_prefix(part)).unwrap_or(rest)
            });
            let is_export = visible.is_some_and(|rest| rest.starts_with(" use "));
            if !is_export && !visible.unwrap_or(item).trim_start().starts_with("mod ") {
                let advice = "only prose, `mod` and re-exports stand here: give it its own file";
                found.push(file.at(at, advice.into()));
            }
        }
    }
    found
}

fn names(files: &[File]) -> Vec<Finding> {
    let mut found = Vec::new();
    for file in files.iter().filter(|file| file.extension() == "rs") {
        let mut parts = file.path.trim_end_matches(".rs").rsplit('/');
        let (stem, folder) = (parts.next().unwrap_or(""), parts.next().unwrap_or(""));
        if let Some(part) = stem.split('_').find(|part| EMPTY_NAMES.contains(part)) {
            found.push(file.at(0, format!("`{part}` names no subject: name the one inside")));
        }
        if stem.starts_with(&format!("{folder}_")) {
            found.push(file.at(0, format!("the name repeats its folder: drop `{folder}_`")));
        }
    }
    found
}

fn sentences(files: &[File]) -> Vec<Finding> {
    let mut found = Vec::new();
    for file in files {
        for (at, name, _) in file.functions() {
            let line = file.code[..at].rfind('\n').unwrap_or(0);
            let attribute = file.code[..line].lines().next_back().unwrap_or("").trim();
            let is_test = attribute == "#[test]" || attribute.starts_with("#[tokio::test");
            // Inside a macro the name is a parameter, and empty here.
            let is_named = !name.is_empty();
            if is_test && is_named && name.split('_').count() < TEST_WORDS_MIN {
                let advice = format!("test `{name}` is no sentence: say what it shows");
                found.push(file.at(at, advice));
            }
        }
    }
    found
}

fn sizes(files: &[File]) -> Vec<Finding> {
    let mut found = Vec::new();
    for file in files.iter().filter(|file| ["rs", "proto", "js", "css"].contains(&file.extension()))
    {
        let count = file.code_lines(0..file.text.len());
        if file.extension() != "proto" && count > FILE_LINES_MAX {
            let advice =
                format!("{count} lines of code, {FILE_LINES_MAX} allowed: which subject moved in?");
            found.push(file.at(0, advice));
        }
        let mut start = 0;
        for line in file.text.split('\n') {
            if line.chars().count() > COLUMNS_MAX {
                found.push(file.at(start, format!("over {COLUMNS_MAX} columns: break the line")));
            }
            start += line.len() + 1;
        }
    }
    found
}

fn functions(files: &[File]) -> Vec<Finding> {
    let mut found = Vec::new();
    for file in files {
        for (at, name, end) in file.functions() {
            let lines = file.code_lines(at..end + 1);
            let entry = format!("{} {name}", file.path);
            if lines > FUNCTION_LINES_MAX && !LONG_FUNCTIONS.contains(&entry.as_str()) {
                let advice =
                    format!("`{name}` has {lines} lines of code, {FUNCTION_LINES_MAX} allowed");
                found.push(file.at(at, advice + ": keep the branches, move the leaves out"));
            }
        }
    }
    found
}

fn marks(files: &[File]) -> Vec<Finding> {
    let mut found = Vec::new();
    for file in files {
        for mark in MARKS {
            for at in words(&file.prose, mark) {
                found.push(file.at(at, format!("`{mark}`: finish it or leave it out")));
            }
        }
    }
    found
}

fn actors(files: &[File]) -> Vec<Finding> {
    let mut found = Vec::new();
    for file in files.iter().filter(|file| file.extension() == "rs") {
        for word in VAGUE {
            for at in words(&file.prose, word) {
                found.push(file.at(at, format!("`{word}` hides the actor: name it")));
            }
        }
    }
    found
}

fn machines(files: &[File]) -> Vec<Finding> {
    let mut found = Vec::new();
    for file in files.iter().filter(|file| !file.path.starts_with("tests/tidy")) {
        for home in HOMES {
            for (at, _) in file.text.match_indices(home) {
                let before = file.text[..at].chars().next_back().unwrap_or(' ');
                if !before.is_alphanumeric() && !"/.-_}".contains(before) {
                    let advice = format!("`{home}` is a path of one machine: say it relatively");
                    found.push(file.at(at, advice));
                }
            }
        }
    }
    found
}

/// What the tables name must exist, or a typo would disable the check of a wrapper.
fn manifest(files: &[File]) -> Vec<Finding> {
    let mut found = Vec::new();
    for file in files.iter().filter(|file| file.path.ends_with("Cargo.toml")) {
        for (dependency, _) in WRAPPERS.iter().filter(|_| file.path == "Cargo.toml") {
            if !file.text.replace('-', "_").contains(&format!("\n{dependency} = ")) {
                found.push(file.at(0, format!("`{dependency}` is gone: remove it from WRAPPERS")));
            }
        }
        for (at, section) in file.text.match_indices("[[test]]\nname = \"") {
            let name = file.text[at + section.len()..].split('"').next().unwrap_or("");
            if !TEST_BINARIES.contains(&name) {
                let advice = format!("test binary `{name}` links RocksDB once more: join another");
                found.push(file.at(at, advice));
            }
        }
    }
    found
}
