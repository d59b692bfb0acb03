//! Measures the round-trip time to another member, and compares the two members' clocks.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use http::{Method, StatusCode};
use jiff::Timestamp;
use serde::Deserialize;

use super::local::LocalMember;
use super::outgoing::PEER_IDLE_TIMEOUT;
use super::urls::PeerUrls;
use kat_core::tasks::next_check;
use kat_proto::ids::MemberId;

/// The interval between probes of a peer, as in etcd.
const PROBE_EVERY: Duration = Duration::from_secs(4);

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
#[derive(Deserialize)]
struct ProbeResponse {
    #[serde(rename = "OK")]
    is_ok: bool,
    #[serde(rename = "Now")]
    now: String,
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

    loop {
        // A slow probe may have included a handshake, so a second one runs on the open connection.
        let probed = probe_once(&local, &urls).await;
        let mut shortest = probed.as_ref().ok().map(|(round_trip, _)| *round_trip);
        if shortest > Some(SLOW_PROBE_THRESHOLD)
            && let Ok((again, _)) = probe_once(&local, &urls).await
        {
            shortest = shortest.min(Some(again));
        }
        // The replica estimates a commit's round trip from this; `None` reports a failed probe.
        local.replica.on_probed(member, shortest);

        match probed {
            Ok((round_trip, drift)) => {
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
            }
            Err(error) => {
                tracing::debug!("remote-peer-id" = id, %error, "a member does not answer");
            }
        }

        next_check(PROBE_EVERY).await;
    }
}

/// Probes a peer once, and returns the round-trip time and the clock drift.
pub(super) async fn probe_once(
    local: &LocalMember,
    urls: &PeerUrls,
) -> io::Result<(Duration, Duration)> {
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
    Ok((round_trip, here.duration_since(there).unsigned_abs()))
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
