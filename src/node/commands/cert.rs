//! The side of the commands `cert revoke` and `cert rotate-ca` that asks the node.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::access::wire::{Cause, Goal, Laggard, Revoked, RotationState};
use crate::admin::Admin;
use crate::data_dir::place;
use kat_server::config::Inputs;
use kat_server::errors::{Failure, Kind};

/// How long a command that works without the node waits for it.
const PUBLISH_WITHIN: Duration = Duration::from_secs(3);
/// How long members that answer may take for their steps, and how long others may be silent.
const STEPS_WITHIN: Duration = Duration::from_secs(60);
const SILENCE_MAX: Duration = Duration::from_secs(5);
const ASK_EVERY: Duration = Duration::from_millis(100);

fn node(inputs: Inputs) -> Result<Admin, Failure> {
    Ok(Admin::of(&place::of(inputs)?.paths.data_dir))
}

/// Lets the node of this machine exchange its record of certificates with the cluster. Returns
/// whether it has; if not, it does so later.
pub(crate) async fn publish_certificates(inputs: Inputs) -> bool {
    let Ok(node) = node(inputs) else { return false };
    matches!(timeout(PUBLISH_WITHIN, node.post("/certs/publish", &())).await, Ok(Ok(())))
}

/// Revokes all certificates of a name. It fails if a node that runs still accepts them.
pub(crate) async fn revoke_certificates(inputs: Inputs, name: &str) -> Result<Revoked, Failure> {
    let revoked: Revoked = node(inputs)?.post("/certs/revoke", &name).await?;
    if revoked.pending.iter().all(|laggard| laggard.cause == Cause::Silent) {
        return Ok(revoked);
    }
    let what = format!("{} is revoked, but not every node refuses it yet", name.escape_debug());
    let fix = "a node enforces it once it runs this version and has caught up; run the same \
               command to check";
    Err(Kind::INCOMPLETE.report(what, fix).because(lines(&revoked.pending)).into())
}

/// Takes the rotation of the CA to a goal, and waits until all members are there.
pub(crate) async fn rotate_ca(inputs: Inputs, goal: Goal) -> Result<RotationState, Failure> {
    let (node, begin) = (node(inputs)?, Instant::now());
    let mut state: RotationState = node.post("/certs/rotate", &goal).await?;
    loop {
        let is_reached = match goal {
            Goal::Look | Goal::Reported => true,
            Goal::TrustBoth => !state.is_open || state.is_trusted,
            Goal::DropOld => !state.is_open,
        };
        if is_reached {
            return Ok(state);
        }
        let is_absent =
            |it: &Laggard| matches!(it.cause, Cause::Silent | Cause::OldVersion | Cause::Stuck);
        let is_held_up = !state.waiting.is_empty() && state.waiting.iter().all(is_absent);
        if begin.elapsed() >= if is_held_up { SILENCE_MAX } else { STEPS_WITHIN } {
            let what = "the rotation of the CA is not complete: the old CA is still trusted";
            let fix = "the cluster works meanwhile. When all members are up with this version, \
                       kat-agent cert rotate-ca --dry-run   shows what is left to do";
            let why = match state.waiting.is_empty() {
                true => "the next step was not committed: is there a quorum?".to_owned(),
                false => lines(&state.waiting),
            };
            return Err(Kind::INCOMPLETE.report(what, fix).because(why).into());
        }
        sleep(ASK_EVERY).await;
        state = node.post("/certs/rotate", &Goal::Look).await?;
    }
}

fn lines(laggards: &[Laggard]) -> String {
    laggards.iter().map(Laggard::to_string).collect::<Vec<_>>().join("\n")
}
