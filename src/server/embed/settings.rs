//! [`Given`]: the settings that both builders have beyond those of etcd, before they are checked.

use crate::config::{MemberSettings, MemoryLimit, Repair};
use crate::errors::Report;

#[derive(Clone, Debug, Default)]
pub(super) struct Given {
    pub(super) repair: Repair,
    pub(super) prefix_quotas: String,
    pub(super) memory_bytes: u64,
}

impl Given {
    /// Checks the values; an error names the method that has set one.
    pub(super) fn check(&self) -> Result<MemberSettings, Report> {
        let invalid = |method: &str, why: String| {
            Report::usage(format!("invalid {method}: {why}"), "correct the options of the builder")
        };
        let (quotas, limit) =
            (self.prefix_quotas.parse(), MemoryLimit::of_bytes(self.memory_bytes));
        Ok(MemberSettings {
            repair: self.repair,
            prefix_quotas: quotas.map_err(|why| invalid("prefix_quotas", why))?,
            memory_limit: limit.map_err(|why| invalid("memory_limit", why))?,
        })
    }
}
