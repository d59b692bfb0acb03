//! Validates arguments in the client, so that a request that the store would refuse is not sent.

use crate::error::{Error, Result};
use crate::types::{Compare, Op, OpType};
use kat_proto::ids::Revision;

/// The most compares in a transaction, and the most operations in each branch, as in etcd.
const TXN_OPS_MAX: usize = 128;

/// Refuses an empty key.
pub(crate) fn check_key(key: &str) -> Result<()> {
    if key.is_empty() { Err(Error::misuse("the key is empty")) } else { Ok(()) }
}

/// Refuses a negative start revision for a watch.
pub(crate) fn check_start_revision(start: Revision) -> Result<()> {
    if start.0 < 0 {
        Err(Error::misuse(format!("a watch cannot start at revision {start}")))
    } else {
        Ok(())
    }
}

/// Refuses a transaction that is too long, has an empty key or a negative version, or writes a key
/// twice in one branch.
pub(crate) fn check_transaction(checks: &[Compare], branches: [&[Op]; 2]) -> Result<()> {
    let longest = branches.map(<[Op]>::len).into_iter().max().unwrap_or(0).max(checks.len());
    if longest > TXN_OPS_MAX {
        let what = format!("a transaction has {longest} entries, more than {TXN_OPS_MAX}");
        return Err(Error::misuse(what));
    }

    for check in checks {
        check_key(&check.key)?;
        if check.expected_version.0 < 0 {
            let what = format!("{:?} cannot have version {}", check.key, check.expected_version);
            return Err(Error::misuse(what));
        }
    }
    branches.into_iter().try_for_each(check_txn_branch)
}

fn check_txn_branch(branch: &[Op]) -> Result<()> {
    for op in branch {
        check_key(&op.key)?;
    }

    let mut written: Vec<&str> =
        branch.iter().filter(|op| op.op_type != OpType::Get).map(|op| op.key.as_str()).collect();
    written.sort_unstable();
    match written.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(Error::misuse(format!("{:?} is written twice in one branch", pair[0]))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(checks: &[Compare], branch: &[Op]) -> bool {
        let by_either = [[branch, &[]], [&[], branch]];
        let refusals = by_either.map(|branches| check_transaction(checks, branches).is_err());
        assert_eq!(refusals[0], refusals[1], "both branches obey the same rules");
        refusals[0]
    }

    #[test]
    fn a_branch_writes_a_key_at_most_once() {
        assert!(!refused(&[], &[Op::put("a", "1"), Op::get("a"), Op::get("a"), Op::delete("b")]));
        assert!(refused(&[], &[Op::put("a", "1"), Op::get("b"), Op::put("a", "2")]));
        assert!(refused(&[], &[Op::put("a", "1"), Op::delete("a")]));
        assert!(refused(&[], &[Op::delete("a"), Op::delete("a")]));
        assert!(refused(&[], &[Op::get("")]));
    }

    #[test]
    fn a_transaction_has_a_limited_length() {
        let gets = |count| vec![Op::get("a"); count];
        assert!(!refused(&[], &gets(128)));
        assert!(refused(&[], &gets(129)));
        let checks =
            |count| vec![Compare { key: "a".into(), expected_version: Revision(1) }; count];
        assert!(!refused(&checks(128), &[]));
        assert!(refused(&checks(129), &[]));
    }

    #[test]
    fn a_check_names_a_key_and_a_version() {
        let check =
            |key: &str, version| [Compare { key: key.into(), expected_version: Revision(version) }];
        assert!(!refused(&check("a", 0), &[]));
        assert!(refused(&check("a", -1), &[]));
        assert!(refused(&check("", 0), &[]));
    }
}
