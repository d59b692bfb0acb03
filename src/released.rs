//! The paths that releases have offered beside `embed` and `state`. They keep working, and are no
//! part of the library's manual.
//!
//! Each item is named, so that what the inner crates share among themselves is not exported. For
//! the same reason, a method or field that is hidden from the documentation is not promised.

/// The commands of a kat node, and the drop-in replacement for the etcd server.
pub mod agent {
    pub use kat_node::{
        Alarm, AuthorityFacts, Backup, Checks, ClientFiles, ClusterStatus, DiskSpace, Fault,
        Health, JoinProgress, JoinProgress as News, JoinRequest, KatLeader, LargePrefix,
        ListedSnapshot, MemberState, NewToken, NodeFacts, NodeStatus, OnJoinProgress,
        OnJoinProgress as OnNews, OnReady, Paths, PlannedRestore, Position, Problem, Progress,
        Ready, RemoteStore, Removal, RestoreOptions, RestorePlan, Restored, Role, Saved, Status,
        StoppedNode, StoppedStatus, Target, TokenRow, apply_config, choose_paths,
        client_certificate, create_token, delete_token, endpoint, endpoints_of_members, examine,
        init, init_client_only, join, list_snapshots, list_tokens, plan, plan_restore, remember,
        remove_member, run, run_client_only, run_or_init, save_snapshot, status, write_certificate,
    };
    pub use kat_proto::units::{duration, size};
    pub use kat_server::dropin::{
        Ended, FlagError, Flags, Settings, help as etcd_help, is_proxy,
        log_refusal as log_etcd_refusal, proxy_help, run_proxy, serve as serve_etcd,
        start_log as start_etcd_log,
    };
    pub use kat_server::embed;
    pub use kat_server::errors::{Failure, Report, quoted};
    pub use kat_server::log::flush as flush_log;
    pub use kat_server::process::{exit_on_panic, raise_open_files, yield_to_others};
    pub use kat_wire::api::ETCD_VERSION;

    /// Loads and validates the cluster configuration file `cluster.kat`.
    pub mod config {
        pub use kat_server::config::{
            Address, Change, Changes, Config, ConfigSource, Difference, EXAMPLE, Effect, Inputs,
            Invalid, Kind, LogFormat, Override, Place, Problem, Purpose, Refused, Spec,
            StoreProfile, Stored, Wanted, differences, load, schema,
        };
    }
}

/// etcd's gRPC services and HTTP routes.
pub mod api {
    pub use kat_wire::api::{
        Access, AgentClient, Api, BadKeys, BadTls, CertificateFacts, ClientTls, ETCD_VERSION,
        Exclusion, Feature, Jwt, Listener, ListenerConfig, MemberList, Names, Options, PageClient,
        Protocols, Tls, TlsOptions, TlsVersion, TokenKind, Transport, TransportOptions, Upstream,
        Version, Versions, Web, common_name, connect_to, probe, request_timeout, serve_calls,
        serve_pages, serve_proxy,
    };
}

/// The entry point of the `kat-agent` command line.
#[cfg(feature = "program")]
pub mod cli {
    pub use kat_cli::main;
}

/// The raft state machine and its durable log.
pub mod consensus {
    pub use kat_core::consensus::{
        Change, Committed, Core, Damaged, FAMILIES, Fetch, Fetched, Identity, Log, LogWrite,
        Options, Persisted, ReadReady, Retention, Role, Turn, former_clusters, generation,
        identity, last_entry, persist, rename_cluster,
    };
}

/// Parsed URLs of listeners: TCP addresses or Unix sockets, with or without TLS.
pub mod endpoint {
    pub use kat_proto::endpoint::{BadUrl, Endpoint, Socket};
}

/// The storage engines, which keep sorted key-value rows in RocksDB or in memory.
pub mod engine {
    pub use kat_core::engine::{
        Batch, Change, Damage, Engine, Family, Frozen, Gap, Generations, Memory, MemoryGenerations,
        Options, Rocks, RocksGenerations, Visit,
    };

    /// Reads and writes etcd's bbolt database files.
    pub mod bolt {
        pub use kat_core::engine::bolt::{Item, Writer, meta, read, write};
    }
}

/// The types of cluster, member, lease and proposal IDs, and of log indexes, terms and revisions.
pub mod ids {
    pub use kat_proto::ids::{ClusterId, LeaseId, LogIndex, MemberId, ProposalId, Revision, Term};
}

/// The generated protobuf messages and gRPC services of etcd and kat.
pub mod proto {
    pub use kat_proto::{authpb, etcdserverpb, health, mvccpb, v3electionpb, v3lockpb};

    /// The protobuf messages of kat's raft log entries and peer protocol.
    pub mod kat {
        pub use kat_proto::kat::{log, peer};
    }
}

/// A running member: the threads and handles that connect raft to the store.
pub mod replica {
    pub use kat_core::replica::{
        Applier, Clock, Counters, Driver, Engines, Failure, FoundError, GENESIS, Holder, Identity,
        Inbox, Input, LOG_FAMILIES, Lessor, NoPeers, Options, Outbox, Outcome, Parts, Peers,
        Proposal, Received, Remaining, Replica, Restored, Retention, Running, Status, SystemClock,
        Timings, Unavailable, Unusable, WatchOptions, WatchStream, Watchers, found, found_from,
        last_log_entry, open, rename_cluster, start,
    };

    /// Conversion between kat's data and the files of stock (unmodified) etcd.
    pub mod etcd {
        /// Migration from and back to etcd with all files in memory, for tests.
        pub mod in_memory {
            pub use kat_core::replica::stock::in_memory::{
                EtcdFiles, begin_compatible, export, finish, import,
            };
        }
    }
}

/// The key-value store: the state machine to which raft applies its log entries.
pub mod store {
    pub use kat_core::store::{
        Access, AccountChange, Answer, Applied, Caller, Changes, Damaged, Denied, ENGINE, Event,
        Examined, FORMAT, Genesis, Hashed, History, ImportAs, ImportError, Imported, KeyRange,
        KeyVersion, LeaseChange, LeaseView, Membership, Options, Pace, PrefixSize, Previous,
        Purged, RangeRows, RangeStream, Reader, Reduced, Rejection, Reply, Request, Sizes, Store,
        TokenChange, VisitKey, Weight, append_command, begin_entry, cost, examine_snapshot,
        is_known_entry, rename_cluster, verify_snapshot,
    };
}
