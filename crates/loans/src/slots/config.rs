//! The settings for lending slots.

use std::time::Duration;

use mutirao_wire::slots::{GUEST_METHOD, QualifiedMethod};
use mutirao_wire::{Address, Json, ServiceName};

use crate::whole::{Lend, LoanConfig};

/// The lending mode, which determines when a master borrows and whether it lends slots or whole workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LendingRule {
    /// Free slots are lent as soon as a job waits.
    Slots,
    /// Whole workers are lent to a master that is saturated.
    Threshold,
}

/// The operator's slot lending options for a master, in addition to its [`LoanConfig`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SlotConfig {
    /// The lending mode. `None` selects `Threshold` if `sets_threshold` is true, and slot lending otherwise.
    pub rule: Option<LendingRule>,
    /// Whether `capacity`, `release` or `hold` was set explicitly, even to its default value.
    pub sets_threshold: bool,
    /// Whether `keep` (the number of workers not to lend) was set explicitly. If not, its default applies only to loans
    /// of whole workers, not of slots.
    pub sets_keep: bool,
    /// Whether `cooldown` (the pause between loans) was set explicitly. If not, its default applies only to loans of
    /// whole workers, not of slots.
    pub sets_cooldown: bool,
    /// The masters of other clusters that this master connects to.
    pub neighbours: Vec<NeighbourConfig>,
    /// The time zone and locale variables to send to neighbours, if any, as a JSON object.
    pub locale: Option<Json>,
    /// Whether the locale is also sent to this master's own workers, as in a lab.
    pub has_common_locale: bool,
}

/// A master of another cluster that this master connects to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NeighbourConfig {
    pub address: Address,
    /// The neighbour's permissions on this master.
    pub grant: NeighbourGrant,
}

/// The permissions of a master of another cluster on this master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NeighbourGrant {
    /// The grantee's name, at most 64 bytes. Masters with the same name share the slot limit.
    pub name: String,
    /// Maximum number of slots that the neighbour may use at a time. `None` means no limit.
    pub slots: Option<u32>,
    /// The methods whose jobs may be exchanged with the neighbour: `service.method`, or a prefix followed by `*`. Empty
    /// allows all.
    pub methods: Vec<String>,
    /// Whether this neighbour's commands must be sandboxed.
    pub sandboxed: bool,
    /// The circle through which the two masters are neighbours, if any. The neighbour's jobs then get extra sandbox
    /// permissions only on workers that trust this circle.
    pub circle: Option<String>,
}

impl NeighbourGrant {
    /// Whether this master's jobs of `method` may run on the neighbour's workers.
    pub(super) fn may_borrow_for(&self, method: &QualifiedMethod) -> bool {
        self.methods.is_empty() || self.patterns_for(method).next().is_some()
    }

    /// Whether the neighbour's jobs of `method` may run on this master's workers.
    pub(super) fn may_lend_for(&self, method: &QualifiedMethod) -> bool {
        match (method.service.as_str(), method.method.as_str()) {
            ("system", "invalidate") => false,
            ("shell", _) if self.sandboxed && self.methods.is_empty() => true,
            // A shell command can read the secret of its worker, so a bare `*` is not enough: a pattern in `methods`
            // must name `shell`.
            ("shell", _) => self.patterns_for(method).any(|pattern| pattern.starts_with("shell.")),
            _ => self.may_borrow_for(method),
        }
    }

    /// The method that a worker runs instead of `method`, if the job must be sandboxed.
    pub(super) fn sandboxed_method(&self, method: &QualifiedMethod) -> Option<ServiceName> {
        (self.sandboxed && method.service.as_str() == "shell")
            .then(|| ServiceName::new(GUEST_METHOD).expect("a name of letters"))
    }

    fn patterns_for(&self, method: &QualifiedMethod) -> impl Iterator<Item = &String> {
        let name = method.to_string();
        let fits = move |pattern: &&String| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => **pattern == name,
        };
        self.methods.iter().filter(fits)
    }
}

/// The effective slot lending settings.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SlotPolicy {
    /// The lending mode between masters of this cluster. Neighbours always use slot lending.
    pub rule: LendingRule,
    pub lend: Lend,
    /// The number of healthy workers to keep free of guests.
    pub keep: u32,
    /// Maximum number of workers on which one borrower has slots.
    pub cap: Option<u32>,
    /// After returning its last slot, a borrower gets no new one for this long.
    pub cooldown: Duration,
    /// How long a local job waits before a guest is preempted for it.
    pub grace: Duration,
}

impl SlotConfig {
    /// Computes the effective settings. Any non-default value in `loans` counts as explicitly set.
    pub fn policy(&self, loans: &LoanConfig) -> SlotPolicy {
        let default = LoanConfig::default();
        let has_keep = self.sets_keep || loans.keep != default.keep;
        let has_cooldown = self.sets_cooldown || loans.cooldown != default.cooldown;
        SlotPolicy {
            rule: self.rule.unwrap_or(if self.sets_threshold { LendingRule::Threshold } else { LendingRule::Slots }),
            lend: loans.lend,
            keep: if has_keep { loans.keep } else { 0 },
            cap: loans.cap,
            cooldown: if has_cooldown { loans.cooldown } else { Duration::ZERO },
            grace: loans.grace,
        }
    }
}
