//! `history` and `undo`, over the archive and the store.

use std::collections::BTreeMap;

use super::site::{Site, instant};
use crate::error::Result;
use crate::history::{Arguments, history};
use crate::undo::{Outcome, Target, plan, txn};
use crate::{Fault, Moment, Past};
use kat_core::store::{Reply, Request};

/// Carries out an undo; `meanwhile` runs between the plan and the txns.
fn undo(site: &Site, target: &Target, meanwhile: impl Fn()) -> Result<BTreeMap<Outcome, usize>> {
    let mut plan = plan(&site.past(), target, Some("/kat/"))?;
    meanwhile();
    for steps in &plan.txns {
        let Reply::Txn(response) = site.propose(Request::Txn(txn(steps))) else { panic!("a txn") };
        plan.report.count(steps, Some(&response));
    }
    Ok(plan.report.outcomes.into_iter().map(|(outcome, it)| (outcome, it.count)).collect())
}

fn values(site: &Site) -> String {
    let pairs = site.keys().into_iter().map(|(key, (value, _))| [key, value].join(&b'='));
    String::from_utf8(pairs.collect::<Vec<_>>().join(&b' ')).unwrap()
}

#[test]
fn an_undone_deletion_keeps_later_writes_and_can_be_repeated() {
    let mut site = Site::new();
    ["/a", "/b", "/c", "/d", "/kat/x"].into_iter().for_each(|key| _ = site.put(key, "old"));
    site.grant(7, 777);
    site.put_leased("/l", "old", 7);
    let target = Target::Revision(site.delete("/"));
    site.put("/b", "new");
    site.put("/c", "new");
    site.delete("/c");
    site.compact();
    site.turn();
    let done = undo(&site, &target, || _ = site.put("/d", "racing")).unwrap();
    let skipped = [(Outcome::ChangedSince, 3), (Outcome::Leased, 1), (Outcome::Internal, 1)];
    assert_eq!(done, skipped.into_iter().chain([(Outcome::Restored, 1)]).collect());
    assert_eq!(values(&site), "/a=old /b=new /d=racing");
    let revision = site.revision();
    assert_eq!(undo(&site, &target, || {}).unwrap()[&Outcome::Unchanged], 1);
    assert_eq!(site.revision(), revision);
}

#[test]
fn a_prefix_goes_back_to_a_time_before_and_after_the_upload() {
    for is_uploaded in [false, true] {
        let mut site = Site::new();
        ["/p/a", "/p/b", "/p/kept", "/q"].into_iter().for_each(|key| _ = site.put(key, "old"));
        let to = Moment::Time(instant());
        ["/p/a", "/p/new", "/p/kept", "/q"].into_iter().for_each(|key| _ = site.put(key, "bad"));
        let until = Some(Moment::Revision(site.delete("/p/b")));
        site.put("/p/kept", "later");
        if is_uploaded {
            site.compact();
            site.turn();
        }
        undo(&site, &Target::Keys { key: "/p/".into(), prefix: true, to, until }, || {}).unwrap();
        assert_eq!(values(&site), "/p/a=old /p/b=old /p/kept=later /q=bad");
    }
}

#[test]
fn a_namespace_comes_back_as_before_its_deletion_began() {
    let mut site = Site::new();
    let (live, owned) = (
        r#"{"metadata":{"uid":"1"}}"#,
        r#"{"metadata":{"uid":"2","ownerReferences":[{"uid":"1"}]}}"#,
    );
    let ending = r#"{"metadata":{"uid":"1","deletionTimestamp":"2026-01-01T00:00:00Z"}}"#;
    let objects = [
        ("secrets/web/deeper", r#"{"metadata":{"ownerReferences":[{"uid":"2"}]}}"#),
        ("secrets/web/adopted", owned),
        ("deployments/web/d", live),
        ("pods/web/p", owned),
        ("events/web/e", live),
    ];
    site.put("/registry/namespaces/web", live);
    objects.iter().for_each(|(key, value)| _ = site.put(&format!("/registry/{key}"), value));
    let target = Target::Namespace { name: "web".into(), to: None };
    assert_eq!(undo(&site, &target, || {}).unwrap_err().fault, Fault::NotCovered);
    site.put("/registry/namespaces/web", ending);
    objects.iter().for_each(|(key, _)| _ = site.delete(&format!("/registry/{key}")));
    site.put("/registry/namespaces/web", ending);
    assert_eq!(undo(&site, &target, || {}).unwrap_err().fault, Fault::Unsafe);
    let deleted = site.delete("/registry/namespaces/web");
    site.compact();
    site.turn();
    assert_eq!(
        undo(&site, &target, || {}),
        Ok([(Outcome::Restored, 4), (Outcome::Recreated, 2)].into())
    );
    let since = Some(Moment::Revision(deleted + 1));
    let rows =
        history(&site.past(), &Arguments { prefix: true, since, limit: 9, ..Arguments::default() });
    let order: Vec<_> =
        rows.unwrap().rows.into_iter().map(|row| row.key[10..].to_owned()).collect();
    assert_eq!(
        order,
        ["namespaces/web", "deployments/web/d", "secrets/web/adopted", "secrets/web/deeper"]
    );
    assert!(values(&site).contains(&format!("namespaces/web={live}")));
    assert_eq!(undo(&site, &target, || {}).unwrap()[&Outcome::Unchanged], 4);
}

#[test]
fn history_joins_the_archive_and_the_store_and_shows_diffs() {
    let mut site = Site::new();
    site.put("/app/a", "1\n2\n");
    let since = Some(Moment::Time(instant()));
    site.put("/app/a", "1\n3\n");
    site.put("/other", "x");
    site.compact();
    site.turn();
    site.put("/app/b", "\u{1}");
    site.delete("/app/");
    let arguments = Arguments {
        key: "/app/".into(),
        prefix: true,
        since,
        diff: true,
        limit: 9,
        ..Default::default()
    };
    let shown = |past: &Past, arguments: &Arguments| {
        let rows = history(past, arguments).unwrap().rows.into_iter();
        Vec::from_iter(
            rows.map(|it| format!("{} {} {}", it.change, it.by, it.diffs[0].lines.join("|"))),
        )
    };
    let expected = [
        "put /app/a alice  1|-2|+3",
        "put /app/b alice +(1 bytes, binary or too large to show)",
        "delete /app/, 2 keys alice -1|-3",
    ];
    assert_eq!(shown(&site.past(), &arguments), expected);
    assert_eq!(shown(&Past { replica: None, ..site.past() }, &arguments), expected[..1]);
    assert_eq!(shown(&Past { archive: None, ..site.past() }, &arguments), expected[1..]);
    assert_eq!(
        shown(&site.past(), &Arguments { client: Some("bob".into()), ..arguments.clone() }),
        [""; 0]
    );
    assert_eq!(
        history(&site.past(), &Arguments { limit: 2, ..arguments }).unwrap().more_until,
        Some(3)
    );
}
