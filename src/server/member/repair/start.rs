//! Opens a member, and repairs it first if it is damaged.

use std::sync::Arc;

use super::files::{self, Finding, Pending};
use super::rebuild::{Declined, rebuild};
use super::repairs::Repairs;
use super::replace::replace;
use super::standby::Sockets;
use crate::errors::{Report, damaged};
use crate::member::data_dir::LOG;
use crate::member::member::{Member, inspect_engines};
use kat_core::replica::repair::{Fault, diagnose};
use kat_wire::api::Transport;

impl Repairs {
    /// Opens the member with a function that blocks. The caller holds the lock of the directory.
    ///
    /// # Errors
    /// Those of `open`. If it is damage that cannot be repaired, the error also says why not.
    pub async fn open(
        &self,
        sockets: Sockets<'_>,
        transport: &Transport,
        open: impl Fn() -> Result<Member, Report> + Send + Sync + 'static,
    ) -> Result<Member, Report> {
        Box::pin(self.answer_call(sockets, transport)).await?;
        let open = Arc::new(open);
        // The limit of repairs ends the loop.
        loop {
            let pending = files::read::<Pending>(&Pending::path(self.data_dir()));
            let (pending, refusal) = match pending.filter(|it| self.is_possible(it.finding.fault)) {
                Some(pending) => {
                    let refusal = damaged(&pending.finding.text);
                    (pending, refusal)
                }
                None => {
                    let open = Arc::clone(&open);
                    let refusal = match self.blocking(move || open()).await {
                        Ok(member) => return Ok(self.on_opened(sockets, member)),
                        Err(refusal) => refusal,
                    };
                    let finding = match self.examine(&refusal).await {
                        Ok(Some(finding)) => finding,
                        Ok(None) => return Err(refusal),
                        Err(why) => return Err(not_repaired(refusal, why)),
                    };
                    (Pending { finding, generation: None }, refusal)
                }
            };
            match Box::pin(self.repair(sockets, transport, pending)).await {
                Ok(()) => {}
                Err(Declined::Failed(report)) => return Err(report),
                Err(Declined::Because(why)) => return Err(not_repaired(refusal, &why)),
            }
        }
    }

    async fn repair(
        &self,
        sockets: Sockets<'_>,
        transport: &Transport,
        pending: Pending,
    ) -> Result<(), Declined> {
        match pending.finding.fault {
            Fault::Store => rebuild(self, sockets, transport, pending).await,
            Fault::Log => replace(self, sockets, transport, pending.finding).await,
        }
    }

    fn on_opened(&self, sockets: Sockets<'_>, member: Member) -> Member {
        if self.is_catching_up(member.replica()) {
            // After a kill, too, probes are answered until the store has arrived.
            self.stand_by(sockets, Some(member.replica().identity()));
        }
        if let Err(Report { what, why, .. }) = self.abandon() {
            tracing::warn!(why, "{what}");
        }
        member
    }

    /// Finds the damage behind the refusal of a start, if it is of a kind that is repaired. The
    /// error is the reason why this member cannot repair it.
    async fn examine(&self, refusal: &Report) -> Result<Option<Finding>, &'static str> {
        let Some(text) = refusal.why.clone().filter(|_| refusal.is_damage()) else {
            return Ok(None);
        };
        self.hindrance(Fault::Store).map_or(Ok(()), Err)?;
        let member_dir = self.member_dir();
        let names_log = text.contains(&*member_dir.join(LOG).to_string_lossy());
        let fault = match self.blocking(move || Ok(diagnose(&inspect_engines(&member_dir)?))).await
        {
            // The log can be read and not written: a new store would not help.
            Ok(Fault::Store) if names_log => return Ok(None),
            Ok(fault) => fault,
            Err(report) if report.is_damage() => Fault::Log,
            Err(_) => return Ok(None),
        };
        self.hindrance(fault).map_or(Ok(Some(Finding { fault, text })), Err)
    }
}

/// Adds to the refusal of a start why no repair follows.
pub(super) fn not_repaired(refusal: Report, why: &str) -> Report {
    let damage = refusal.why.as_deref().unwrap_or_default();
    Report { why: Some(format!("{damage}; it is not repaired: {why}")), ..refusal }
}
