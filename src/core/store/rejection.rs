//! The reasons for which the store refuses a request; the same on all members.

/// The reason why the store rejects a request. `api/status.rs` maps it to etcd's code and message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The requested revision has been compacted.
    #[error("required revision has been compacted, oldest is {oldest}")]
    Compacted {
        /// The compact revision, which can still be read.
        oldest: i64,
    },
    /// The requested revision is newer than the store's revision.
    #[error("required revision is a future revision")]
    FutureRevision,
    /// A put with `ignore_value` or `ignore_lease` names a key that does not exist.
    #[error("key not found")]
    KeyNotFound,
    /// There is no such lease.
    #[error("requested lease not found")]
    LeaseNotFound,
    /// A lease with the requested ID already exists.
    #[error("lease already exists")]
    LeaseExists,
    /// The TTL is longer than etcd allows.
    #[error("too large lease TTL")]
    LeaseTtlTooLarge,
    /// The store's quota is used up, so writes that need space are refused.
    #[error("database space exceeded")]
    NoSpace,
    /// A CORRUPT alarm is active: the members' data differ.
    #[error("corrupt cluster")]
    Corrupt,
    /// There is no such member.
    #[error("member not found")]
    MemberNotFound,
    /// A member with the new member's ID already exists.
    #[error("member ID already exist")]
    MemberExists,
    /// Another member has one of the peer URLs.
    #[error("peer URLs already exist")]
    PeerUrlExists,
    /// The cluster already has the maximum number of learners.
    #[error("too many learner members in cluster")]
    TooManyLearners,
    /// The member to promote is already a voter.
    #[error("can only promote a learner member")]
    NotLearner,
    /// The member to remove is the last voter, without which the cluster could commit nothing.
    #[error("not enough started members")]
    LastVoter,
    /// The response exceeds the maximum size of a gRPC message.
    #[error("response is too large")]
    TooLong,
    /// A txn was applied without its ranges, as etcd before 3.7 does on the members that did not
    /// receive the request. The client gets a timeout error, because the outcome is unknown.
    #[error("request timed out")]
    OutcomeUnknown,
    /// An authentication or permission check has failed, or a user or role change is invalid.
    #[error(transparent)]
    Denied(#[from] AuthRejection),
    /// The command is invalid. The proposing member checks its commands, so a client gets this
    /// error only during a migration, for a request that etcd's log entries cannot express.
    #[error("malformed request")]
    Malformed,
}

/// A rejection that concerns users, roles or permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthRejection {
    /// Authentication is off, so no user can log in.
    #[error("authentication is not enabled")]
    AuthNotEnabled,
    /// The user does not exist, or the password is wrong.
    #[error("authentication failed, invalid user ID or password")]
    AuthFailed,
    /// A password was given for a user that was created with the option `no_password`, or the
    /// password hash is malformed.
    #[error("authentication failed, password was given for no password user")]
    NoPasswordUser,
    /// The caller has not logged in, or a new user has no name.
    #[error("user name is empty")]
    UserEmpty,
    /// A user with the new user's name already exists.
    #[error("user name already exists")]
    UserAlreadyExists,
    /// There is no such user.
    #[error("user name not found")]
    UserNotFound,
    /// A new role has an empty name.
    #[error("role name is empty")]
    RoleEmpty,
    /// A role with the new role's name already exists.
    #[error("role name already exists")]
    RoleAlreadyExists,
    /// There is no such role.
    #[error("role name not found")]
    RoleNotFound,
    /// The user does not have the role.
    #[error("role is not granted to the user")]
    RoleNotGranted,
    /// A request to grant a permission contains no permission.
    #[error("permission not given")]
    PermissionNotGiven,
    /// The role does not have the permission to revoke.
    #[error("permission is not granted to the role")]
    PermissionNotGranted,
    /// The change would remove root's access while auth is on, or grant an invalid key range.
    #[error("invalid auth management")]
    InvalidAuthManagement,
    /// Authentication cannot be enabled without a user `root`.
    #[error("root user does not exist")]
    RootUserNotExist,
    /// Authentication cannot be enabled unless the user `root` has the role `root`.
    #[error("root user does not have root role")]
    RootRoleNotExist,
    /// The user lacks a permission that the request needs.
    #[error("permission denied")]
    PermissionDenied,
    /// Users or roles have changed since the caller was authenticated: log in again.
    #[error("revision of auth store is old")]
    AuthOldRevision,
}
