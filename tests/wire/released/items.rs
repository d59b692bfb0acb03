//! The public items of all releases. This file compiles only while each has its path.

#![allow(unused_imports, reason = "the imports are the test")]

mod agent {
    use ::kat::agent::{
        Alarm, Backup, ClientFiles, ClusterStatus, DiskSpace, ETCD_VERSION, Ended, Failure,
        FlagError, Flags, Health, JoinRequest, KatLeader, LargePrefix, ListedSnapshot, MemberState,
        NewToken, News, NodeFacts, NodeStatus, OnNews, OnReady, Paths, PlannedRestore, Position,
        Problem, Progress, Ready, RemoteStore, Removal, Report, RestoreOptions, RestorePlan,
        Restored, Role, Saved, Settings, Status, StoppedNode, StoppedStatus, Target, TokenRow,
        apply_config, choose_paths, client_certificate, config, create_token, delete_token,
        duration, embed, endpoint, endpoints_of_members, etcd_help, examine, exit_on_panic, init,
        init_client_only, is_proxy, join, list_snapshots, list_tokens, log_etcd_refusal, plan,
        plan_restore, proxy_help, quoted, raise_open_files, remember, remove_member, run,
        run_client_only, run_or_init, run_proxy, save_snapshot, serve_etcd, size, start_etcd_log,
        status, write_certificate, yield_to_others,
    };
}

mod agent_config {
    use ::kat::agent::config::{
        Address, Change, Changes, Config, ConfigSource, Difference, EXAMPLE, Effect, Inputs,
        Invalid, Kind, LogFormat, Override, Place, Problem, Purpose, Refused, Spec, StoreProfile,
        Stored, Wanted, differences, load, schema,
    };
}

mod embed {
    use ::kat::embed::{
        Archive, Builder, Failure, Options, Repair, Report, Server, Store, StoreBuilder, Tls, start,
    };
}

mod api {
    use ::kat::api::{
        Access, Api, BadKeys, BadTls, CertificateFacts, ClientTls, ETCD_VERSION, Exclusion,
        Feature, Jwt, Listener, ListenerConfig, MemberList, Names, Options, PageClient, Protocols,
        Tls, TlsOptions, TlsVersion, TokenKind, Transport, TransportOptions, Upstream, Version,
        Versions, Web, common_name, connect_to, probe, request_timeout, serve_calls, serve_pages,
        serve_proxy,
    };
}

mod cli {
    use ::kat::cli::main;
}

mod consensus {
    use ::kat::consensus::{
        Change, Committed, Core, Damaged, FAMILIES, Fetch, Fetched, Identity, Log, LogWrite,
        Options, Persisted, ReadReady, Retention, Role, Turn, former_clusters, generation,
        identity, last_entry, persist, rename_cluster,
    };
}

mod endpoint {
    use ::kat::endpoint::{BadUrl, Endpoint, Socket};
}

mod engine {
    use ::kat::engine::{
        Batch, Change, Damage, Engine, Family, Frozen, Generations, Memory, MemoryGenerations,
        Options, Rocks, RocksGenerations, Visit, bolt,
    };
}

mod engine_bolt {
    use ::kat::engine::bolt::{Item, Writer, meta, read, write};
}

mod ids {
    use ::kat::ids::{ClusterId, LeaseId, LogIndex, MemberId, ProposalId, Revision, Term};
}

mod proto {
    use ::kat::proto::{authpb, etcdserverpb, health, kat, mvccpb, v3electionpb, v3lockpb};
}

mod replica {
    use ::kat::replica::{
        Applier, Clock, Counters, Driver, Engines, Failure, FoundError, GENESIS, Holder, Identity,
        Inbox, Input, LOG_FAMILIES, Lessor, NoPeers, Options, Outbox, Outcome, Parts, Peers,
        Proposal, Received, Remaining, Replica, Restored, Retention, Running, Status, SystemClock,
        Timings, Unavailable, Unusable, WatchOptions, WatchStream, Watchers, found, found_from,
        last_log_entry, open, rename_cluster, start,
    };
}

mod state {
    use ::kat::state::{
        Compare, Credentials, Denial, Error, EtcdClient, EtcdStore, EventKind, Fault, KV,
        LEADER_ELECTION, Leader, LeaderStream, Leadership, Listing, LostReason, Obstacle, Op,
        OpResult, OpType, Options, Result, StateStore, TxnResult, WatchEvent, WatchStream, client,
    };
}

mod store {
    use ::kat::store::{
        Access, AccountChange, Answer, Applied, Caller, Changes, Damaged, Denied, ENGINE, Event,
        Examined, FORMAT, Genesis, Hashed, History, ImportAs, ImportError, Imported, KeyRange,
        KeyVersion, LeaseChange, LeaseView, Membership, Options, Pace, PrefixSize, Previous,
        Purged, RangeRows, RangeStream, Reader, Reduced, Rejection, Reply, Request, Sizes, Store,
        TokenChange, VisitKey, Weight, append_command, begin_entry, cost, examine_snapshot,
        is_known_entry, rename_cluster, verify_snapshot,
    };
}

mod since_0_2_0 {
    use ::kat::agent::{AuthorityFacts, Checks, Fault, JoinProgress, OnJoinProgress};
    use ::kat::api::AgentClient;
    use ::kat::embed::{Builder, Failure, Report, Server, Tls};
    use ::kat::replica::etcd::in_memory;
    use ::kat::state::{LeaseId, Revision};
}

mod since_0_5_0 {
    use ::kat::embed::{StoreBuilder, temporary};
    use ::kat::state::{Elected, Election, Lock, Session, View};
}

mod since_0_6_0 {
    use ::kat::state::{EventType, Pages, etcd_client};
}

#[test]
fn the_options_of_an_embedded_store_keep_their_fields() {
    let (name, listen, keep_history) = ("embedded".to_owned(), None, None);
    let literal = kat::embed::Options { name, listen, quota_bytes: 0, keep_history };
    assert_eq!(format!("{literal:?}"), format!("{:?}", kat::embed::Options::default()));
}

#[test]
fn other_options_keep_their_fields_and_renamed_methods_their_names() {
    let remote =
        kat::agent::RemoteStore { endpoints: Vec::new(), user: None, allow_plaintext: false };
    assert!(format!("{remote:?}").ends_with("allow_plaintext: false }"));
    let _: fn(&kat::replica::Replica) -> u64 = kat::replica::Replica::events_told;
    let _: fn(kat::embed::Builder, String) -> _ = kat::embed::Builder::stateful_set;
}
