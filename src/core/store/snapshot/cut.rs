//! [`Cut`]: the revision, the leases and the users of a store at one entry, for the archive.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::ControlFlow;

use bytes::Bytes;

use super::export::{Buckets, Recipient, Rows};
use crate::engine::{Family, Frozen, Visit, bolt};
use crate::store::reader::Reader;
use crate::store::schema::{LEASES, META, ROLE, USER, meta, number, pair};
use crate::store::view::Pace;
use kat_proto::kat::archive::{Accounts, Row};

/// The parts of a store that have no history.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Cut {
    /// The last entry that the store holds.
    pub index: u64,
    /// The revision of the keyspace.
    pub revision: i64,
    /// The TTL of each lease, as granted.
    pub leases: BTreeMap<i64, i64>,
    /// Users and roles, as in a snapshot.
    pub accounts: Accounts,
}

impl Reader {
    /// Returns the cut at the last entry that the engine has, which readers may not see yet.
    #[doc(hidden)]
    pub fn cut(&self) -> Cut {
        let shared = std::sync::Arc::clone(&self.shared());
        Rows(&*shared.engine.freeze()).cut()
    }

    /// Hands a cut to `take`, with a function that writes the snapshot at that cut, without a hash.
    /// That function fails once the pace of the reader has ended.
    #[doc(hidden)]
    pub fn cut_and_snapshot(&self, take: &mut dyn FnMut(Cut, &mut WriteSnapshot<'_>)) {
        let shared = std::sync::Arc::clone(&self.shared());
        let frozen = shared.engine.freeze();
        let paced = Paced(&*frozen, self.pace());
        take(Rows(&*frozen).cut(), &mut |sink| {
            let fill = |file: &mut bolt::Writer<'_>| {
                Rows(&paced).fill(file, Recipient::Any)?;
                if (paced.1)() { Ok(()) } else { Err(io::Error::other("it was interrupted")) }
            };
            bolt::write(fill, |_| sink).map(drop)
        });
    }
}

/// Writes a snapshot to a sink.
pub type WriteSnapshot<'a> = dyn FnMut(&mut dyn Write) -> io::Result<()> + 'a;

/// Rows whose scans end early when the reader's pace says so.
struct Paced<'a>(&'a dyn Frozen, &'a Pace);

impl Frozen for Paced<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Option<Bytes> {
        self.0.get(family, key)
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) {
        let mut rows = 0_u64;
        self.0.scan(family, from, to, &mut |key, row| {
            rows += 1;
            if rows.is_multiple_of(1024) && !(self.1)() {
                ControlFlow::Break(())
            } else {
                visit(key, row)
            }
        });
    }
}

impl Rows<'_> {
    fn cut(self) -> Cut {
        let mut cut = Cut::default();
        let place = self.0.get(META, meta::APPLIED).and_then(|row| pair(&row));
        cut.index = place.map_or(0, |(index, _)| index.cast_unsigned());
        cut.revision = self.number(META, meta::REVISION).unwrap_or(1);
        let leases = self.each(LEASES, |key, row| {
            cut.leases.extend(number(key).zip(pair(row).map(|(ttl, _)| ttl)));
            Ok(())
        });
        let Accounts { auth, roles, users } = &mut cut.accounts;
        let read = leases.and(self.auth(auth)).and(self.accounts(ROLE, roles));
        read.and(self.accounts(USER, users)).expect("memory takes any row");
        cut
    }
}

impl Buckets for Vec<Row> {
    fn bucket(
        &mut self,
        _: &[u8],
        fill: impl FnOnce(&mut Self) -> io::Result<()>,
    ) -> io::Result<()> {
        fill(self)
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.push(Row { key: Bytes::copy_from_slice(key), value: Bytes::copy_from_slice(value) });
        Ok(())
    }
}
