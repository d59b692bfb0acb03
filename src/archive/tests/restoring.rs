//! Restores to revisions and times, against a model; gaps; and the verification.

use std::collections::BTreeMap;

use super::fixture::{Fixture, instant};
use crate::error::Result;
use crate::rng::Rng;
use crate::verify::{ExpectedState, VerifyReport, against};
use crate::{Fault, Moment, Writer};
use kat_core::store::{AccountChange, Request, UnversionedState};
use kat_proto::etcdserverpb as pb;
use kat_proto::kat::log::Accounts;

#[test]
fn every_revision_and_time_equals_the_model_or_lies_in_a_gap() {
    let mut restored = 0;
    let mut in_gaps = 0;
    let first = crate::seed::seed(1);
    for seed in first..first + 3 {
        let mut fixture = Fixture::new();
        let mut rng = Rng::new(seed);
        // Two writers overlap, as two leaders may.
        let mut other: Writer = fixture.another_writer(false);
        let mut model = BTreeMap::new();
        let mut leases = Vec::new();
        let mut times = Vec::new();
        for step in 1..=150 {
            let key = format!("/{}/{}", rng.below(3), rng.below(6));
            match rng.below(20) {
                0 => fixture.compact(),
                1 if rng.flip() => fixture.forget(),
                1..=3 => fixture.turn(),
                4 => std::mem::swap(&mut fixture.writer, &mut other),
                5 => _ = fixture.delete(&key[..3]),
                6 | 7 => {
                    fixture.grant(step, 1000 + step);
                    leases.push(step);
                }
                8 if !leases.is_empty() => {
                    fixture.propose(Request::LeaseRevoke(pb::LeaseRevokeRequest {
                        id: leases.remove(0),
                    }));
                }
                9..=12 if !leases.is_empty() => _ = fixture.put_leased(&key, "leased", leases[0]),
                _ => _ = fixture.put(&key, &step.to_string()),
            }
            model.insert(fixture.revision(), fixture.keys());
            times.push((instant(), fixture.revision()));
        }
        fixture.turn();
        assert_eq!(fixture.archive.timelines().unwrap().len(), 1, "seed {seed}");
        assert_eq!(Vec::from_iter(fixture.restore(None).unwrap().leases.into_keys()), leases);
        let spans = fixture.timeline().restorable_spans();
        for (&revision, keys) in &model {
            let is_covered =
                spans.iter().any(|it| (it.from_revision..=it.to_revision).contains(&revision));
            match fixture.restore(Some(Moment::Revision(revision))) {
                Ok(snapshot) => {
                    assert_eq!(&snapshot.keys, keys, "seed {seed}, revision {revision}");
                    assert!(
                        keys.values()
                            .all(|(_, lease)| *lease == 0 || snapshot.leases.contains_key(lease))
                    );
                    restored += 1;
                }
                Err(why) => {
                    assert!(why.fault == Fault::NotCovered && !is_covered, "seed {seed}: {why}");
                    in_gaps += 1;
                }
            }
        }
        let all = fixture.archive.timelines().unwrap();
        for (time, revision) in times {
            match crate::choice::restore_point_at_time(&fixture.archive, &all[0], time) {
                Ok(point) if point.is_exact => assert_eq!(point.revision, revision, "seed {seed}"),
                Ok(point) => assert!(point.revision <= revision, "seed {seed}"),
                Err(why) => assert_eq!(why.fault, Fault::NotCovered),
            }
        }
    }
    assert!(restored > 2 * in_gaps, "{restored} restored, {in_gaps} in gaps");
}

#[test]
fn a_compaction_before_the_upload_makes_a_gap_only_after_a_restart() {
    let mut fixture = Fixture::new();
    let first = fixture.put("/a", "1");
    let before = instant();
    fixture.delete("/a");
    fixture.compact();
    fixture.turn();
    assert_eq!(fixture.restore(Some(Moment::Time(before))).unwrap().revision, first);
    let lost = fixture.put("/a", "2");
    let during = instant();
    fixture.put("/a", "3");
    fixture.compact();
    fixture.forget();
    fixture.turn();
    assert_eq!(fixture.timeline().summary().gaps(), 1);
    for moment in
        [Moment::Revision(lost), Moment::Time(during), Moment::Time(1), Moment::Time(instant())]
    {
        assert_eq!(
            fixture.restore(Some(moment)).unwrap_err().fault,
            Fault::NotCovered,
            "{moment:?}"
        );
    }
    assert_eq!(fixture.restore(None).unwrap().keys, fixture.keys());
}

#[test]
fn a_compaction_of_more_than_the_journal_holds_makes_no_gap() {
    let mut fixture = Fixture::new();
    let first = fixture.put("/small", "1");
    let value = "v".repeat(7 << 20);
    (0..5).for_each(|_| _ = fixture.put("/large", &value));
    let revision = fixture.delete("/");
    // It returns when the rows are purged.
    fixture.compact();
    fixture.put("/large", &value);
    fixture.delete("/");
    fixture.compact();
    fixture.turn();
    assert_eq!(fixture.timeline().summary().gaps(), 0);
    for (revision, keys) in [(first, 1), (revision - 1, 2), (revision, 0)] {
        assert_eq!(fixture.restore(Some(Moment::Revision(revision))).unwrap().keys.len(), keys);
    }
    let journal = fixture.replica.journal();
    let reader = fixture.replica.reader();
    assert_eq!(journal.oldest(reader), fixture.revision() + 1, "nothing is held after the upload");
}

#[test]
fn a_lease_that_has_ended_comes_back_with_its_ttl_and_users_as_they_were() {
    let mut fixture = Fixture::new();
    let change = |fixture: &Fixture, change| {
        fixture.propose(Request::Accounts(Accounts { change: Some(change) }))
    };
    change(
        &fixture,
        AccountChange::UserAdd(pb::AuthUserAddRequest { name: "bob".into(), ..Default::default() }),
    );
    fixture.turn();
    fixture.grant(7, 777);
    let revision = fixture.put_leased("/a", "1", 7);
    let time = instant();
    fixture.propose(Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 7 }));
    change(&fixture, AccountChange::UserDelete(pb::AuthUserDeleteRequest { name: "bob".into() }));
    fixture.turn();
    let then = fixture.restore(Some(Moment::Time(time))).unwrap();
    assert_eq!(
        (then.revision, then.leases, then.users),
        (revision, [(7, 777)].into(), vec!["bob".into()])
    );
    let now = fixture.restore(None).unwrap();
    assert!(now.leases.is_empty() && now.users.is_empty() && now.keys.is_empty());
}

/// Compares the archive with a member, which had the leases and users `before` at the last upload.
fn verify_since(fixture: &Fixture, before: &UnversionedState) -> Result<VerifyReport> {
    let reader = fixture.replica.reader();
    let timeline = fixture.timeline().name;
    let expected =
        ExpectedState { reader, before, timeline: &timeline, revision: fixture.revision() };
    against(&fixture.archive, &expected, &fixture.scratch(), true)
}

#[test]
fn a_verification_notices_other_keys_and_is_followed_by_a_base() {
    let mut fixture = Fixture::new();
    fixture.put("/a", "1");
    fixture.grant(7, 777);
    fixture.turn();
    let twin = Fixture::with(&fixture.folder);
    twin.put("/a", "2");
    let verify = |fixture: &Fixture| verify_since(fixture, &fixture.replica.reader().cut());
    assert_eq!(verify(&fixture).map(|it| (it.restored.keys, it.restored.leases)), Ok((1, 1)));
    instant();
    assert!(verify(&twin).unwrap_err().what.contains("differs from the store"));
    assert!(fixture.timeline().summary().last_check.is_some_and(|check| !check.passed));
    instant();
    fixture.turn();
    assert_eq!(fixture.timeline().complete_bases().count(), 2);
}

#[test]
fn a_verification_notices_other_leases_and_ignores_a_later_grant() {
    let mut fixture = Fixture::new();
    fixture.put("/a", "1");
    fixture.grant(7, 777);
    fixture.turn();
    let before = fixture.replica.reader().cut();
    fixture.grant(8, 888);
    verify_since(&fixture, &before).unwrap();

    // The archive has a lease that an idle store lacks.
    let twin = Fixture::with(&fixture.folder);
    twin.put("/a", "1");
    let surplus = verify_since(&twin, &twin.replica.reader().cut());

    // A busy store has that lease with another TTL.
    twin.grant(7, 999);
    let before = twin.replica.reader().cut();
    twin.grant(8, 888);
    let changed = verify_since(&twin, &before);

    for why in [surplus.unwrap_err(), changed.unwrap_err()] {
        assert!(why.fault == Fault::Damaged && why.what.ends_with("it has other leases"), "{why}");
    }
}

#[test]
fn a_change_of_the_users_interrupts_a_verification_and_records_no_failure() {
    let mut fixture = Fixture::new();
    let before = fixture.replica.reader().cut();
    let add = pb::AuthUserAddRequest { name: "bob".into(), ..Default::default() };
    fixture.propose(Request::Accounts(Accounts { change: Some(AccountChange::UserAdd(add)) }));
    assert_eq!(verify_since(&fixture, &before).unwrap_err().fault, Fault::Interrupted);
    assert!(fixture.timeline().summary().last_check.is_none());

    let before = fixture.replica.reader().cut();
    fixture.turn();
    assert_eq!(verify_since(&fixture, &before).unwrap().restored.users, 1);
}
