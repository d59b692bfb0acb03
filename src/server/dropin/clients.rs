//! The last steps of a drop-in member's start, after which it serves clients.
//!
//! Until then its clients wait, as in etcd. A member that lacks a quorum for long answers only
//! `kat-agent status` meanwhile.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::listeners::ready_lines;
use super::root_password;
use super::settings::Settings;
use crate::data_dir::MemberFile;
use crate::errors::{Kind, Report};
use crate::member::status::{DiagnosisKind, Health, Sentence};
use crate::member::{Lifecycle, Member, check_at_start};
use kat_upkeep::old_cluster::is_called;
use kat_upkeep::scale;
use kat_wire::api::Listener;

/// How long a member waits for a quorum before it answers the status.
const STATUS_DELAY: Duration = Duration::from_secs(1);
const PROMOTION_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Publishes the member's name and client URLs through raft, and then serves clients.
pub(super) async fn serve_clients(
    settings: &Settings,
    lifecycle: &Lifecycle,
    listeners: Vec<Listener>,
    password: Option<String>,
    was_initialized: bool,
) -> Result<(), Report> {
    let member = &lifecycle.member;
    let began = Instant::now();
    if settings.checks_at_start && was_initialized {
        let host = &**lifecycle.repairs.host();
        check_at_start(host, member.replica(), member.peers()).await.map_err(|why| {
            let fix = "find out which member is wrong: etcdctl endpoint hashkv --cluster. If a \
                       quorum of the others agrees, remove this member, and add it again with a \
                       new data directory; keep the old one";
            Kind::STORE.report("the store differs from that of other members", fix).because(why)
        })?;
        // Connect only after the check: a member with a damaged store must neither vote nor lead.
        member.connect(lifecycle.repairs.room());
    }

    let mut publishing = pin!(async {
        member.publish(&settings.name, &settings.urls.advertise_clients).await?;
        await_promotion(settings, member).await;
        Ok::<_, Report>(())
    });
    // An empty store has no users yet, and the standby server of a repair answers by itself.
    let may_answer =
        (was_initialized || password.is_none()) && lifecycle.repairs.closed_as().is_none();
    let log_ready = ready_lines(&listeners);
    let mut listeners = Some(listeners);
    let mut early = None;
    match timeout(STATUS_DELAY, &mut publishing).await {
        Ok(published) => published?,
        Err(_elapsed) => {
            early = listeners.take_if(|_| may_answer).map(|it| serve_status(lifecycle, it));
            publishing.await?;
        }
    }
    member.ensure_peer_urls(&settings.urls.advertise_peers).await?;

    if let Some(pod) = &settings.pod {
        if was_initialized {
            scale::check_start(&pod.set, member.peers(), member.replica()).await?;
        }
        // The pod is ready from here on, so its clients wait instead of reaching the standby.
        lifecycle.repairs.on_serving_clients();
    }

    // `is_called` is true if a cluster that had this member earlier has sent it a request.
    if !was_initialized && is_called(member.peers(), member.replica(), began.elapsed()).await {
        // The member is being stopped.
        return std::future::pending().await;
    }

    if let Some(password) = password {
        root_password::apply_root_password(member, &password).await?;
    }
    maybe_defragment(settings, member).await;

    log_member_published(settings, member);
    // A script connects as soon as it sees the ready line, and must not reach the standby server.
    lifecycle.repairs.on_serving_clients();
    drop(early);
    member.api().hold_requests(false);
    log_ready();
    listeners.into_iter().for_each(|listeners| lifecycle.serve_clients(listeners));
    Ok(())
}

/// Waits for the vote of a learner that promotes itself, because a learner refuses most calls.
async fn await_promotion(settings: &Settings, member: &Member) {
    let is_due = settings.data_dir.member().file(MemberFile::PromotionDue).exists();
    while is_due && !member.replica().reader().voters().contains(&member.id()) {
        sleep(PROMOTION_CHECK_INTERVAL).await;
    }
}

/// Serves the listeners, but only for the status. That reports the wait until the result is
/// dropped.
fn serve_status(lifecycle: &Lifecycle, listeners: Vec<Listener>) -> Arc<()> {
    let waiting = Arc::new(());
    let is_waiting = Arc::downgrade(&waiting);
    lifecycle.member.observer().add(move |notes| {
        if is_waiting.strong_count() > 0 {
            let text = "{} has started, and serves no client until it has joined a quorum";
            let text = Sentence::of_member(text, &notes.name());
            let fix = "start the other members; if they run, wait until it has caught up";
            notes.problem(DiagnosisKind::Member, Health::Degraded, text, fix);
        }
    });
    lifecycle.member.api().hold_requests(true);
    lifecycle.serve_clients(listeners);
    waiting
}

/// Defragments the store before it serves, if at least `--bootstrap-defrag-threshold-megabytes` are
/// unused.
async fn maybe_defragment(settings: &Settings, member: &Member) {
    let threshold = settings.flags.integer_value("bootstrap-defrag-threshold-megabytes") << 20;
    if threshold == 0 {
        return;
    }

    let sizes = member.replica().reader().sizes();
    if sizes.total - sizes.in_use >= threshold && member.replica().defragment().await {
        return;
    }

    tracing::info!(
        "current-db-size-bytes" = sizes.total,
        "current-db-size-in-use-bytes" = sizes.in_use,
        "bootstrap-defrag-threshold-bytes" = threshold,
        "Skipping defragmentation"
    );
}

fn log_member_published(settings: &Settings, member: &Member) {
    let id = member.id().to_string();
    let name = settings.name.as_str();
    let cluster = member.replica().identity().cluster.to_string();
    let urls = settings.urls.advertise_clients.join(",");
    tracing::info!(
        "local-member-id" = id,
        "local-member-attributes" = format!("{{Name:{name} ClientURLs:[{urls}]}}"),
        "cluster-id" = cluster,
        "published local member to cluster through raft"
    );
}
