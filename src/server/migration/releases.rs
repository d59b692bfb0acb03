//! The part of a takeover that depends on the release of etcd (`store/stock/releases.rs`).

use std::fs::File;

use crate::errors::{Kind, Report};
use kat_core::store::stock::WalReview;
use kat_proto::ids::LogIndex;

/// Refuses the takeover if it could change the result of a WAL entry, or lock a user out.
/// `disputed` is the first entry not yet applied to the database whose result depends on the etcd
/// release.
pub(super) fn refuse_release_dependent_data(
    disputed: Option<LogIndex>,
    review: &WalReview<&File>,
) -> Result<(), Report> {
    let (what, why, fix) = if let Some(index) = disputed {
        (
            format!("the result of entry {index} depends on the release of etcd"),
            "this member has not stored its result; some patch releases refuse the request, and \
             others apply it",
            "start etcd on all members, stop the clients, and put any key. Then stop etcd with \
             SIGTERM, and try again",
        )
    } else if let Some(user) = review.locked_out_user() {
        (
            format!("the name of the user \"{user}\" is not UTF-8"),
            "this user could not log in to kat, nor to etcd 3.7",
            "start etcd, add a user with a valid name in its place, and delete this one",
        )
    } else {
        return Ok(());
    };
    Err(Kind::TAKEOVER.report(what, format!("nothing was changed; {fix}")).because(why))
}
