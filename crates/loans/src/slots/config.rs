//! The settings for lending slots.

use std::time::Duration;

use mutirao_wire::files::WRAPPER;
use mutirao_wire::slots::{GUEST, Method};
use mutirao_wire::{Address, Json, ServiceName};

use crate::whole::{Lend, LoanConfig};

/// When a master borrows, and what it lends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Rule {
    /// Free slots are lent as soon as a job waits.
    Slots,
    /// Whole workers are lent to a master that is saturated.
    Threshold,
}

/// What the operator has chosen for a master, beside its [`LoanConfig`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SlotConfig {
    /// `None`: the threshold rule if somebody has set a threshold, otherwise slots.
    pub rule: Option<Rule>,
    /// Whether capacity, release or hold was set, even if only to its default.
    pub sets_threshold: bool,
    /// Whether `keep` was set. Its default applies only to whole workers.
    pub sets_keep: bool,
    /// Whether `cooldown` was set. Its default applies only to whole workers.
    pub sets_cooldown: bool,
    /// The masters of other clusters that this master connects to.
    pub neighbours: Vec<Neighbour>,
    /// The time zone and locale that this master sends to neighbours, as an object of variables. `None`: it sends none.
    pub locale: Option<Json>,
    /// Whether it sends them to its own workers too, as the master of a lab does.
    pub has_common_locale: bool,
}

/// A master of another cluster that this master connects to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Neighbour {
    pub address: Address,
    /// What it may do here.
    pub grant: Grant,
}

/// What a master of another cluster may do here.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Grant {
    /// Who has it, at most 64 bytes. All masters that have one name share its slots.
    pub name: String,
    /// The most slots that it may use at a time. `None`: all.
    pub slots: Option<u32>,
    /// The only methods of which jobs are exchanged with it: `service.method`, or a beginning with `*` behind it.
    /// Empty: all.
    pub methods: Vec<String>,
    /// Whether this neighbour's commands must run confined.
    pub confined: bool,
    /// The circle through which it is a neighbour. It then has the grants only of the workers that trust this circle.
    pub circle: Option<String>,
}

impl Grant {
    /// Whether jobs of this master may run on its workers.
    pub(super) fn may_see(&self, method: &Method) -> bool {
        self.methods.is_empty() || self.patterns_for(method).next().is_some()
    }

    /// Whether its jobs may run on the workers of this master.
    pub(super) fn may_run(&self, method: &Method) -> bool {
        match (method.service.as_str(), method.method.as_str()) {
            ("system", "invalidate") => false,
            // This master could not unwrap the job. A worker of another release might, and find a command in it.
            (WRAPPER, _) => false,
            ("shell", _) if self.confined && self.methods.is_empty() => true,
            // A command can read the secret of its worker, so the pattern must name `shell`.
            ("shell", _) => self.patterns_for(method).any(|pattern| pattern.starts_with("shell.")),
            _ => self.may_see(method),
        }
    }

    /// The method that a worker runs in place of this one, if the job must be confined.
    pub(super) fn confining(&self, method: &Method) -> Option<ServiceName> {
        (self.confined && method.service.as_str() == "shell")
            .then(|| ServiceName::new(GUEST).expect("a name of letters"))
    }

    fn patterns_for(&self, method: &Method) -> impl Iterator<Item = &String> {
        let name = method.to_string();
        let fits = move |pattern: &&String| match pattern.strip_suffix('*') {
            Some(beginning) => name.starts_with(beginning),
            None => **pattern == name,
        };
        self.methods.iter().filter(fits)
    }
}

/// The settings that are in force.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Policy {
    /// The rule towards masters of this cluster. Neighbours always use slots.
    pub rule: Rule,
    pub lend: Lend,
    /// This many healthy workers run no guests.
    pub keep: u32,
    /// The most workers on which one borrower has slots.
    pub cap: Option<u32>,
    /// A borrower that has given back its last slot gets none for this long.
    pub cooldown: Duration,
    /// How long a job of this master waits before a guest is stopped for it.
    pub grace: Duration,
}

impl SlotConfig {
    /// The settings in force. A value of `loans` that is not the default counts as set.
    pub fn policy(&self, loans: &LoanConfig) -> Policy {
        let default = LoanConfig::default();
        let has_keep = self.sets_keep || loans.keep != default.keep;
        let has_cooldown = self.sets_cooldown || loans.cooldown != default.cooldown;
        Policy {
            rule: self.rule.unwrap_or(if self.sets_threshold { Rule::Threshold } else { Rule::Slots }),
            lend: loans.lend,
            keep: if has_keep { loans.keep } else { 0 },
            cap: loans.cap,
            cooldown: if has_cooldown { loans.cooldown } else { Duration::ZERO },
            grace: loans.grace,
        }
    }
}
