//! Adds the status facts that only a node has to those that every member reports.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use futures::FutureExt as _;
use jiff::Timestamp;
use tokio::time::timeout;

use super::pending;
use crate::context::memory::CLAIM_BACKUP_PATH_HINT;
use crate::context::node::NodeContext;
use crate::pki::{CertificateLedger, Pki};
use kat_core::replica::Replica;
use kat_core::tasks::spawn_blocking;
use kat_proto::etcdserverpb::{RangeRequest, range_request};
use kat_server::config::Address;
use kat_server::errors::Report;
use kat_server::member::status::facts::{Health, KatLeader, NodeFacts, Role};
use kat_server::member::status::{DiagnosisKind, Notes, Part, Sentence};
use kat_server::process::{SERVICE_UNIT, is_of_service, is_unit_enabled, may_block};
use kat_state::LEADER_ELECTION;
use kat_wire::api::ClientCertificate;

/// The timeout for reading the KAT Leader from the local store.
const KAT_LEADER_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Registers callbacks that add node-level data (disk, backups, certificates, KAT Leader) to the
/// member's status, until the member stops serving.
pub(crate) fn register_node_facts(local: &NodeContext) {
    pending::register(local);
    let own = local.clone();
    local.observer.complete_with(move |facts| with_node_facts(own.clone(), facts).boxed());
    let own = local.clone();
    local.observer.add(move |notes| add_foreign_address_notice(&own, notes));

    let memory = local.memory.clone();
    let paths = local.paths.clone();
    local.observer.add(move |notes| {
        let issued = memory.findings().client_certificates;
        let now = Timestamp::now().as_second();
        notes.certificates.extend(issued.into_iter().filter(|it| it.ends > now));

        if let Some(Report { what, why, fix, .. }) = memory.findings().backup_failure {
            let why = why.map(|why| format!(": {why}")).unwrap_or_default();
            let values = [Part::member(notes.name()), Part::words(what + &why)];
            let text = Sentence::new("the last backup of {} has failed: {}", values);
            notes.problem(DiagnosisKind::Backup, Health::Degraded, text, fix.replace('\n', "   "));
        }

        let locked_out = memory.findings().locked_out_clients;
        if !locked_out.is_empty() {
            let text = format!(
                "clients are locked out, because their CA is lost: {}",
                locked_out.join(", ")
            );
            let fix = "give each new files: kat-agent cert issue NAME; or, if it is gone: \
                       kat-agent cert revoke NAME";
            notes.private().problem(DiagnosisKind::Certificate, Health::Ok, text, fix);
        }

        if memory.findings().is_service_disabled {
            let text = Sentence::of_member(
                "the service of {} is not enabled: it will not start after a reboot",
                &notes.name(),
            );
            let fix = "run there: systemctl enable kat-agent";
            notes.problem(DiagnosisKind::Config, Health::Ok, text, fix);
        }

        if let Some(directory) = memory.findings().backups_elsewhere {
            let own = Part::words(directory.display());
            let taken = Part::words(paths.backup_path.display());
            let text = Sentence::new(
                "{} saves its backups to {}, because {} has those of another data directory",
                [Part::member(notes.name()), own, taken],
            );
            notes.problem(DiagnosisKind::Backup, Health::Degraded, text, CLAIM_BACKUP_PATH_HINT);
        }
    });
}

/// Notes a given IP address that the machine lacks. It is a router's or a typo, and only a peer
/// that reaches the node shows which.
fn add_foreign_address_notice(local: &NodeContext, notes: &mut Notes) {
    let config = local.location.current_config();
    let Address { host, ip } = &config.address;
    let is_unreached =
        local.replica.reader().members().len() == 1 || local.replica.status().leader.is_none();
    if host.parse().is_ok_and(|given: IpAddr| given != *ip) && is_unreached {
        let values = [Part::member(notes.name()), Part::figure(host), Part::figure(ip)];
        let text = Sentence::new("{} advertises {}, but listens on {}", values);
        let fix = "unless a router forwards that address, set advertiseAddress to the right one or \
                   to auto, and restart";
        notes.problem(DiagnosisKind::Network, Health::Ok, text, fix);
    }
}

/// Caches whether the node's service is disabled, which takes reading files.
pub(super) fn cache_service_state(local: &NodeContext) {
    let is_disabled =
        may_block(|| !is_unit_enabled(SERVICE_UNIT) && is_of_service(&local.paths.data_dir));
    local.memory.update(|findings| findings.is_service_disabled = is_disabled);
}

/// Caches the newest certificate of each client, connected or not. The ledger is locked while it is
/// written to disk, so the thread that carries raft messages must read the cache instead.
pub(super) fn cache_client_certificates(local: &NodeContext) {
    let issued = newest_client_certificates(&local.access.ledger());
    let pki = may_block(|| Pki::open(&local.paths.pki_dir).and_then(|pki| pki.trusted_cas()));
    let locked_out = pki.map(|trusted| {
        let trusted = Vec::from_iter(trusted.into_iter().map(|ca| ca.key));
        local.access.ledger().locked_out_clients(&trusted, Timestamp::now().as_second())
    });
    local.memory.update(|findings| {
        findings.client_certificates = issued;
        findings.locked_out_clients = locked_out.unwrap_or_default();
    });
}

fn newest_client_certificates(ledger: &CertificateLedger) -> Vec<ClientCertificate> {
    let mut newest = BTreeMap::new();
    for client in ledger.clients.values() {
        if ledger.is_client_revoked(&client.name, client.issued) {
            continue;
        }
        let times = newest.entry(client.name.clone()).or_insert((i64::MIN, 0));
        *times = (*times).max((client.expires, client.issued));
    }
    let certificate =
        |(name, (ends, begins))| ClientCertificate { name, address: None, begins, ends };
    newest.into_iter().map(certificate).collect()
}

/// Completes a member's facts with the node's cached findings, its addresses and the KAT Leader.
async fn with_node_facts(local: NodeContext, facts: NodeFacts) -> NodeFacts {
    let (kat_leader, ()) = tokio::join!(read_kat_leader(&local), pending::refresh(&local));
    let spec = &local.config.spec;
    let findings = local.memory.findings();
    let is_voter = facts.role == Role::Voter;
    NodeFacts {
        name: local.config.node_name.clone(),
        has_unfinished_join: local.has_unfinished_join && !is_voter,
        disk: findings.disk,
        snapshot_room_bytes: findings.snapshot_room_bytes,
        certificate_ends: findings.certificate_ends,
        authority: findings.authority,
        certificate_days: spec.cert_lifetime_days,
        backup: findings.backup,
        backed_up: findings.backed_up,
        backup_interval_minutes: Some(spec.backup_interval_minutes),
        kat_leader,
        peer_urls: local.location.peer_urls(),
        listen_address: Some(local.location.current_config().address.ip),
        lost_address: local.location.lost_address(),
        is_unreached: local.location.is_unreachable(),
        ..facts
    }
}

/// Reads the KAT Leader on a blocking thread: the disk may hang, and the calling thread may carry
/// raft messages.
async fn read_kat_leader(local: &NodeContext) -> Option<KatLeader> {
    if local.replica.stall().is_some() {
        return None;
    }
    let local = local.clone();
    let read = spawn_blocking(move || read_kat_leader_blocking(&local));
    timeout(KAT_LEADER_READ_TIMEOUT, read).await.ok()?.ok()?
}

/// Reads the KAT Leader from the local store. Only the leader's own node knows since when it leads.
fn read_kat_leader_blocking(local: &NodeContext) -> Option<KatLeader> {
    let name = kat_leader_name(&local.replica)?;
    let mut since = None;
    if name == local.config.node_name
        && let Ok(record) = local.read_record()
        && let Some(key) = record.election_key
    {
        since = key.since;
    }
    Some(KatLeader { name, since })
}

/// Returns the KAT Leader's name, which is the value of the oldest election key in the local store.
pub(crate) fn kat_leader_name(replica: &Replica) -> Option<String> {
    let request = RangeRequest {
        key: format!("{LEADER_ELECTION}/").into(),
        range_end: format!("{LEADER_ELECTION}0").into(),
        sort_order: range_request::SortOrder::Ascend.into(),
        sort_target: range_request::SortTarget::Create.into(),
        limit: 1,
        ..RangeRequest::default()
    };
    let found = replica.reader().range(&request).ok()?;
    Some(String::from_utf8_lossy(&found.kvs.first()?.value).into_owned())
}
