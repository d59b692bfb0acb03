//! Measures the round-trip time to another member, and compares the two members' clocks.
//!
//! The response to a probe also has the responder's own round trips, so that each member knows the
//! distances between all of them.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use http::{Method, StatusCode};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::local::LocalMember;
use super::outgoing::PEER_IDLE_TIMEOUT;
use super::urls::PeerUrls;
use kat_core::replica::{DistanceReport, Probe};
use kat_core::tasks::next_check;
use kat_proto::ids::MemberId;

/// The interval between probes of a peer, as in etcd.
const PROBE_EVERY: Duration = Duration::from_secs(4);

/// The pause after a probe that has failed, so that the return of a peer is noticed soon.
const PROBE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The rate of traffic to all peers from which a probe may queue behind it: 4 Mbit/s.
const LOADED_BYTES_PER_SECOND: f64 = 500_000.0;

/// A peer probe that takes longer than this duration is repeated on the now open connection, so
/// that the TCP and TLS handshakes do not count as round-trip time.
const SLOW_PROBE_THRESHOLD: Duration = Duration::from_millis(5);

/// The clock drift above which a warning is logged, as in etcd. Certificates, and comparing the log
/// output of members, need clocks that agree; raft does not.
const CLOCK_DRIFT_MAX: Duration = Duration::from_secs(1);

/// Returns the exponential moving average of the round-trip time after one more probe. A probe has
/// the weight 1/8, as in TCP and in etcd, whose alerts would otherwise fire for one retransmitted
/// packet. The average begins at zero.
fn smooth_round_trip(smoothed: Duration, round_trip: Duration) -> Duration {
    (smoothed * 7 + round_trip) / 8
}

/// The JSON response of `/raft/probing`.
#[derive(Serialize, Deserialize)]
struct ProbeResponse {
    #[serde(rename = "OK")]
    is_ok: bool,
    #[serde(rename = "Now")]
    now: String,
    /// The responder's member ID, and its report.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    kat: Option<(u64, DistanceReport)>,
}

/// The result of one probe.
#[derive(Debug)]
pub(super) struct Probed {
    round_trip: Duration,
    /// The difference between the two members' clocks.
    drift: Duration,
    report: Option<(u64, DistanceReport)>,
}

/// Returns the response of `/raft/probing`: the current time, and this member's round trips.
pub(super) fn probe_response(local: Option<&LocalMember>) -> Response {
    let kat = local.map(|local| (local.id().0, local.replica.distance_report()));
    Json(ProbeResponse { is_ok: true, now: Timestamp::now().to_string(), kat }).into_response()
}

/// Probes a peer periodically, records the round-trip time, and warns about clock drift.
pub(super) async fn probe_periodically(
    local: Arc<LocalMember>,
    member: MemberId,
    urls: Arc<PeerUrls>,
) {
    let id = member.to_string();
    let seconds = local.metrics.round_trips.with_label_values(&[&id]);
    let mut was_apart = false;
    let mut smoothed = Duration::ZERO;
    let mut sent_before = (Instant::now(), local.metrics.total_sent_bytes());

    loop {
        // A slow probe may have included a handshake, so a second one runs on the open connection.
        let mut probed = probe_once(&local, &urls).await;
        if let Ok(first) = &mut probed
            && first.round_trip > SLOW_PROBE_THRESHOLD
            && let Ok(again) = probe_once(&local, &urls).await
            && again.round_trip < first.round_trip
        {
            *first = again;
        }

        let sent = local.metrics.total_sent_bytes();
        let (since, before) = std::mem::replace(&mut sent_before, (Instant::now(), sent));
        let is_under_load = sent - before > LOADED_BYTES_PER_SECOND * since.elapsed().as_secs_f64()
            || local.metrics.is_sending_snapshot();

        let pause = match probed {
            Ok(Probed { round_trip, drift, report }) => {
                // Another member may have taken over the address.
                let report = report.filter(|(id, _)| *id == member.0).map(|(_, report)| report);
                local.replica.on_probed(member, Some(Probe { round_trip, is_under_load, report }));

                smoothed = smooth_round_trip(smoothed, round_trip);
                seconds.observe(smoothed.as_secs_f64());

                // The member may have read its clock at any time during the round trip.
                let is_apart = drift > CLOCK_DRIFT_MAX + round_trip / 2;
                // The warning is logged once, when the drift begins.
                if is_apart && !was_apart {
                    let drift = format!("{drift:.1?}");
                    let rtt = format!("{round_trip:.1?}");
                    tracing::warn!(
                        "remote-peer-id" = id,
                        "clock-drift" = drift,
                        rtt,
                        "prober found high clock drift"
                    );
                }
                was_apart = is_apart;
                PROBE_EVERY
            }
            Err(error) => {
                tracing::debug!("remote-peer-id" = id, %error, "a member does not answer");
                local.replica.on_probed(member, None);
                PROBE_RETRY_DELAY
            }
        };

        next_check(pause).await;
    }
}

/// Probes a peer once.
pub(super) async fn probe_once(local: &LocalMember, urls: &PeerUrls) -> io::Result<Probed> {
    let url = urls.current_url().ok_or_else(|| io::Error::other("the member has no peer URLs"))?;

    let begin = Instant::now();
    let request = local.peer_request_builder(Method::GET);
    let answer = local
        .client
        .send_and_read_short(&url, "/raft/probing", request, Body::empty(), PEER_IDLE_TIMEOUT)
        .await?;
    let round_trip = begin.elapsed();

    let health: ProbeResponse = serde_json::from_slice(&answer.body).map_err(io::Error::other)?;
    if answer.status != StatusCode::OK || !health.is_ok {
        return Err(io::Error::other("it is unhealthy"));
    }

    // The peer read its clock about halfway through the round trip.
    let here = Timestamp::now() - round_trip / 2;
    let there: Timestamp = health.now.parse().map_err(io::Error::other)?;
    Ok(Probed { round_trip, drift: here.duration_since(there).unsigned_abs(), report: health.kat })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the highest smoothed value over probes with these round-trip times in milliseconds.
    fn highest(millis: &[u64]) -> Duration {
        let recorded = millis.iter().scan(Duration::ZERO, |smoothed, millis| {
            *smoothed = smooth_round_trip(*smoothed, Duration::from_millis(*millis));
            Some(*smoothed)
        });
        recorded.max().unwrap()
    }

    #[test]
    fn a_slow_link_reaches_the_threshold_of_etcds_alert_and_one_slow_probe_does_not() {
        // The threshold of 150 ms is in the bucket that begins here.
        let bucket = Duration::from_micros(102_400);
        assert!(highest(&[1, 1, 700, 1]) < bucket && highest(&[700, 1, 1]) < bucket);
        assert!(highest(&[200; 15]) > Duration::from_millis(150));
    }
}
