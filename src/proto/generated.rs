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

/// The encoded protobuf `FileDescriptorSet` of all messages and services, from the build script.
pub static DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// etcd's key-value pairs and watch events.
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}

/// etcd's users, roles and permissions.
pub mod authpb {
    tonic::include_proto!("authpb");
}

/// etcd's public services.
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

/// etcd's lock service.
pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}

/// etcd's election service.
pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}

/// The standard gRPC health service.
pub mod health {
    tonic::include_proto!("grpc.health.v1");
}

/// kat's own formats.
pub mod kat {
    /// The payload of raft log entries.
    pub mod log {
        tonic::include_proto!("kat.log");
    }
    /// The messages between members.
    pub mod peer {
        tonic::include_proto!("kat.peer");
    }
    /// The raft entries and WAL records of stock (unmodified) etcd.
    pub mod etcd_log {
        tonic::include_proto!("kat.etcd_log");
    }
    /// The messages that finish a migration from etcd.
    pub mod migration {
        tonic::include_proto!("kat.migration");
    }
    /// The objects of the archive, kat's continuous backup.
    pub mod archive {
        tonic::include_proto!("kat.archive");
    }
    /// The service for administrative queries, such as `status`.
    pub mod query {
        tonic::include_proto!("kat.query");
    }

    /// The prefix byte that marks an `etcd_log::ConfChange` in memory, where entries have no type
    /// field. No protobuf message starts with this byte. It is neither stored nor sent.
    pub const CONF_CHANGE_TAG: u8 = 0x07;
}
