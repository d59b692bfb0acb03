//! Warns when the store of a compatible member would not fit into its quota as a database of etcd.
//!
//! kat counts the bytes of its rows, and etcd the pages of its file, which are up to a quarter
//! more. One stock member above its quota raises NOSPACE, which stops the writes of all. It gets
//! such a file from `migrate back`, and from a kat leader as a snapshot.

use std::fmt;
use std::time::Duration;

use tokio::time::sleep;

use super::files::MigrationPaths;
use crate::data_dir::MemberFile;
use crate::errors::Report;
use kat_core::replica::Replica;
use kat_core::store::Sizes;
use kat_proto::small_file::{self, CONFIG_BYTES_MAX};
use kat_proto::units::size;
use kat_wire::net::blocking::run_blocking;

/// etcd's quota in bytes, if `--quota-backend-bytes` is not set.
const ETCD_QUOTA_BYTES_DEFAULT: i64 = 2 << 30;
/// How often the store's size is compared with the quota.
const QUOTA_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a warning that the store is too large for etcd's quota.
const QUOTA_WARNING_INTERVAL: Duration = Duration::from_secs(3600);

/// The sizes of an etcd database and its quota, when less than a tenth of the quota is free.
#[derive(Debug)]
pub struct QuotaExcess {
    database: u64,
    quota: u64,
}

impl QuotaExcess {
    /// Returns the excess if `database` bytes exceed nine tenths of `quota`. A negative quota is no
    /// limit.
    fn if_near_quota(database: u64, quota: i64) -> Option<QuotaExcess> {
        let quota = u64::try_from(quota).ok()?;
        (database > quota - quota / 10).then_some(QuotaExcess { database, quota })
    }

    /// Returns a quota, in bytes, that leaves room for writes: a quarter above the database's size,
    /// rounded up to whole MiB.
    pub fn needed_quota(&self) -> u64 {
        (self.database + self.database / 4).next_multiple_of(1 << 20)
    }
}

impl fmt::Display for QuotaExcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let database = size(self.database);
        let quota = size(self.quota);
        let needed = self.needed_quota();
        write!(
            f,
            "etcd's database takes about {database}, and the quota is {quota}. Start etcd with \
             --quota-backend-bytes={needed} or more: at the quota, it stops the writes of the \
             whole cluster."
        )
    }
}

/// Returns both sizes if an etcd database of `database` bytes would exceed nine tenths of the quota
/// with which the member last ran.
pub(super) fn find_quota_excess(files: &MigrationPaths, database: u64) -> Option<QuotaExcess> {
    QuotaExcess::if_near_quota(
        database,
        read_recorded_quota(files).unwrap_or(ETCD_QUOTA_BYTES_DEFAULT),
    )
}

fn read_recorded_quota(files: &MigrationPaths) -> Option<i64> {
    small_file::read_text(files.member_path(MemberFile::Quota), CONFIG_BYTES_MAX)
        .ok()?
        .trim()
        .parse()
        .ok()
}

/// Records the quota for `migrate back`, and warns while the store is near the quota. Never
/// returns.
pub(super) async fn monitor_etcd_quota(replica: &Replica, files: &MigrationPaths) {
    let files = files.clone();
    let quota = replica.reader().sizes().quota;
    let record = move || {
        if read_recorded_quota(&files).unwrap_or(ETCD_QUOTA_BYTES_DEFAULT) == quota {
            return Ok(());
        }
        files.write_synced_file(MemberFile::Quota, format!("{quota}\n").as_bytes())
    };
    if let Ok(Err(Report { what, why, .. })) = run_blocking(record).await {
        tracing::warn!(why, "`migrate back` will not know the quota: {what}");
    }

    loop {
        let Sizes { in_use, quota, .. } = replica.reader().sizes();
        let rows = in_use.unsigned_abs();
        // etcd counts the pages of its file, which take up to a quarter more than kat's rows.
        let Some(excess) = QuotaExcess::if_near_quota(rows + rows / 4, quota) else {
            sleep(QUOTA_CHECK_INTERVAL).await;
            continue;
        };

        let event = "migration_quota";
        let hint = excess.to_string();
        tracing::warn!(event, hint, "the store may be too large for a member with stock etcd");
        sleep(QUOTA_WARNING_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advised_quota_is_enough() {
        assert!(QuotaExcess::if_near_quota(90 << 20, 100 << 20).is_none());
        assert!(QuotaExcess::if_near_quota(u64::MAX / 2, -1).is_none());
        for database in [91 << 20, 100 << 20, 5 << 30] {
            let needed = QuotaExcess::if_near_quota(database, 100 << 20).unwrap().needed_quota();
            assert!(
                QuotaExcess::if_near_quota(database, needed.try_into().unwrap()).is_none(),
                "{database}"
            );
        }
    }
}
