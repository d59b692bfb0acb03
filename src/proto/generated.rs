//! The protobuf messages of `proto/`, as prost generates them: etcd's under
//! etcd's package names, kat's own under `kat`.

#![allow(missing_docs, reason = "the .proto files carry the prose")]
#![allow(clippy::all, reason = "generated code")]
#![allow(
    clippy::allow_attributes_without_reason,
    clippy::wildcard_imports,
    clippy::too_many_lines,
    clippy::match_same_arms,
    clippy::needless_pass_by_value,
    clippy::str_to_string,
    clippy::large_futures,
    clippy::let_underscore_must_use,
    clippy::redundant_closure_for_method_calls,
    clippy::semicolon_if_nothing_returned,
    unused_qualifications,
    reason = "generated code"
)]

/// The descriptors of all messages and services, written by the build.
pub static DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Keys and events.
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}

/// Users, roles, rights.
pub mod authpb {
    tonic::include_proto!("authpb");
}

/// etcd's public services.
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

/// etcd's locks.
pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}

/// etcd's elections.
pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}

/// The standard health service.
pub mod health {
    tonic::include_proto!("grpc.health.v1");
}

/// kat's own formats.
pub mod kat {
    /// What a raft entry holds.
    pub mod log {
        tonic::include_proto!("kat.log");
    }
    /// The messages between members.
    pub mod peer {
        tonic::include_proto!("kat.peer");
    }
    /// The entries and the log files of stock etcd.
    pub mod etcd_log {
        tonic::include_proto!("kat.etcd_log");
    }
    /// The end of a migration from etcd.
    pub mod migration {
        tonic::include_proto!("kat.migration");
    }
    /// The objects of an archive.
    pub mod archive {
        tonic::include_proto!("kat.archive");
    }
    /// The queries of an administrator.
    pub mod query {
        tonic::include_proto!("kat.query");
    }

    /// The byte before an `etcd_log::ConfChange` in memory, where entries have no type. It begins
    /// no protobuf message, and is neither stored nor sent.
    pub const CONF_CHANGE_TAG: u8 = 0x07;
}
