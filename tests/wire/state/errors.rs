//! An error says what is true: about certificates, sessions, and writes that may have been applied.

use std::fs;
use std::time::Duration;

use futures::future::join_all;
use kat::state::{Error, EtcdStore, Fault, Options, StateStore as _, TlsFiles};

use super::rig::{Needs, SERIAL};
use super::{FOREVER, Rig, in_time, until_async};
use crate::support::certificates::Certificates;
use crate::support::process::{Folder, free_ports};

const SMALL_QUOTA: Needs = Needs { tls: false, flags: &["--quota-backend-bytes=1000000"] };
const TLS: Needs = Needs { tls: true, flags: &[] };

everywhere!(a_lost_session_is_no_mistake_of_the_caller);
async fn a_lost_session_is_no_mistake_of_the_caller(rig: &mut Rig) {
    let session = rig.state().session(FOREVER).await.unwrap();
    assert!(!session.put("", b"").await.unwrap_err().is_session_lost());
    rig.client().await.lease_revoke(session.lease_id.0).await.unwrap();
    // The server refuses the first call, and the client the second.
    for _ in 0..2 {
        let error = session.put("a", b"").await.unwrap_err();
        assert!(error.is_session_lost() && !error.maybe_applied(), "{error}");
    }
}

everywhere!(an_unanswered_write_is_in_doubt_and_not_repeated);
async fn an_unanswered_write_is_in_doubt_and_not_repeated(rig: &mut Rig) {
    let delay = |seconds| {
        rig.proxies.iter().for_each(|it| it.delay_responses(Duration::from_secs(seconds)));
    };
    let connect =
        || rig.connect_to(&[rig.addresses(), rig.addresses()].concat(), Options::default());
    let (state, closed, mut changes) = (connect(), connect(), 0);
    let before = closed.put("before", b"").await.unwrap();
    let change = |_: Option<&_>| {
        delay(600);
        changes += 1;
        Some(Vec::new())
    };
    let error = state.update("a", change).await.unwrap_err();
    assert!(error.maybe_applied() && changes == 1, "{error}");

    let client = rig.client().await;
    let close = async {
        let stored = async || client.clone().get("b", None).await.unwrap().take_kvs().pop();
        assert_eq!(until_async("b is stored", stored).await.mod_revision(), before.0 + 2);
        closed.close().await.unwrap();
    };
    let error = tokio::join!(closed.put("b", b""), close).0.unwrap_err();
    assert!(error.maybe_applied(), "{error}");
    assert!(!closed.put("b", b"").await.unwrap_err().maybe_applied());
}

everywhere!(a_write_at_the_quota_may_have_been_applied, SMALL_QUOTA);
async fn a_write_at_the_quota_may_have_been_applied(rig: &mut Rig) {
    // The quota does not apply to the host of an embedded member, so the client uses a port.
    let (state, value) = (rig.connect(Options::default()), vec![7; 100_000]);
    let error = until_async("it is full", async || state.put("a", &value).await.err()).await;
    assert!(matches!(error, Error::Operator { why: Fault::NoSpace, .. }), "{error}");
    assert!(error.maybe_applied() && error.to_string().contains("may have been applied"));
}

everywhere!(a_view_reports_a_revoked_certificate_but_not_a_short_outage, TLS);
/// Neither server sends an alert for a revoked certificate.
async fn a_view_reports_a_revoked_certificate_but_not_a_short_outage(rig: &mut Rig) {
    let state = rig.connect(Options::default());
    let view = state.view("").await.unwrap();
    rig.certificates.as_ref().unwrap().revoke("list.crl", &[SERIAL]);
    rig.disconnect();
    let is_named = |error: &Error| error.to_string().contains("client certificate");
    until_async("the status names it", async || view.status().err().filter(is_named)).await;
    assert!(view.list().is_ok(), "a proxy whose server restarts looks the same");
    until_async("the view fails", async || view.list().err().filter(is_named)).await;
    assert!(!state.put("a", b"").await.unwrap_err().maybe_applied());
}

everywhere!(a_refused_certificate_is_named_until_it_is_renewed, TLS);
async fn a_refused_certificate_is_named_until_it_is_renewed(rig: &mut Rig) {
    let (ours, theirs) = (&rig.folder, &Folder::new());
    Certificates::new(theirs.path("")).client("app");
    let install = |from: &Folder| {
        fs::copy(from.path("app.pem"), ours.path("used.pem")).unwrap();
        fs::copy(from.path("app.key"), ours.path("used.key")).unwrap();
    };
    let assert_named = |error: Error| {
        assert!(
            error.to_string().contains("client certificate") && !error.maybe_applied(),
            "{error}"
        );
    };
    let connect = |tls| EtcdStore::connect_tls(&rig.addresses(), Options::default(), &tls).unwrap();
    let tls = TlsFiles::trusted_ca(ours.path("ca.pem"));
    let anonymous = connect(tls.clone());
    for refused in join_all((0..5).map(|_| anonymous.put("a", b""))).await {
        assert_named(refused.unwrap_err());
    }

    install(ours);
    let state = connect(tls.identity(ours.path("used.pem"), ours.path("used.key")));
    let mut view = state.view("").await.unwrap();
    view.changed().await.unwrap();
    install(theirs);
    rig.disconnect();
    assert_named(in_time("the view fails", view.changed()).await.unwrap_err());
    assert_named(view.list().unwrap_err());
    rig.client().await.put("a", "", None).await.unwrap();
    install(ours);
    assert_eq!(in_time("the view recovers", view.changed()).await.unwrap().len(), 1);
}

everywhere!(a_lock_reports_a_wrong_certificate_and_awaits_a_renewal, TLS: embedded, stock_etcd);
async fn a_lock_reports_a_wrong_certificate_and_awaits_a_renewal(rig: &mut Rig) {
    let certificates = rig.certificates.as_ref().unwrap();
    certificates.signed_by_other_ca("wrong");
    certificates.expired("expired");
    let [wrong, expired, known] = ["wrong", "expired", "app"].map(|name| {
        let [cert, key] = ["pem", "key"].map(|end| rig.folder.path(&format!("{name}.{end}")));
        let tls = TlsFiles::trusted_ca(rig.folder.path("ca.pem")).identity(cert, key);
        EtcdStore::connect_tls(&rig.addresses(), Options::default(), &tls).unwrap()
    });
    known.get("a").await.unwrap();
    certificates.signed_by_other_ca("app");
    rig.disconnect();

    let renew = async {
        // The others have then waited longer than this client.
        crate::support::wait::latency(Duration::from_secs(3)).await;
        let untrusting =
            EtcdStore::connect_tls(&rig.addresses(), Options::default(), &TlsFiles::default())
                .unwrap();
        let locks = join_all([&wrong, &untrusting].map(|it| it.lock("a", FOREVER)));
        let failed = in_time("the locks fail", locks).await;
        for (lock, cause) in failed.into_iter().zip(["client certificate", "unknown authority"]) {
            let error = lock.unwrap_err();
            assert!(error.to_string().contains(cause), "{error}");
        }
        certificates.client("expired");
        certificates.client("app");
        Ok(())
    };
    let _held =
        tokio::try_join!(expired.lock("b", FOREVER), known.lock("c", FOREVER), renew).unwrap();
}

// A lock reports a wrong CA only if each of its calls does.
everywhere!(an_untrusted_server_is_named_while_another_is_down, TLS: embedded);
async fn an_untrusted_server_is_named_while_another_is_down(rig: &mut Rig) {
    let mut endpoints = rig.addresses();
    endpoints.push(format!("127.0.0.1:{}", free_ports::<1>()[0]));
    let state =
        EtcdStore::connect_tls(&endpoints, Options::default(), &TlsFiles::default()).unwrap();

    // Each call begins at the next endpoint.
    for _ in &endpoints {
        let error = state.get("a").await.unwrap_err();
        assert!(error.to_string().contains("unknown authority"), "{error}");
    }
}
