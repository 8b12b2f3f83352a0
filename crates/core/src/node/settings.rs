//! Applies the settings agreed by the consensus group, which override this node's own options.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_loans::slots::{SlotConfig, SlotPolicy};
use mutirao_loans::whole::{Lend, LoanConfig};
use mutirao_state_machine::{LoadConfig, LogLevel};
use mutirao_wire::{Permille, SettingName, for_each_setting};

use super::subjects::GroupHandler;

/// The inputs from which the effective options are computed.
#[derive(Debug, Default)]
pub(super) struct SettingSources {
    /// The settings that the group has agreed on.
    agreed: BTreeMap<SettingName, u64>,
    /// This node's own options for loans. Its other options are in its `Config`.
    pub(super) loan_options: LoanConfig,
    /// This node's own options for slot lending.
    pub(super) slot_options: SlotConfig,
}

impl SettingSources {
    /// Derives the slot-lending policy from the loan options and the group's settings.
    pub(super) fn slot_policy(&self, loans: &LoanConfig) -> SlotPolicy {
        let is_set = |name| self.agreed.contains_key(&name);
        let mut options = self.slot_options.clone();
        options.sets_threshold |=
            [SettingName::Capacity, SettingName::Release, SettingName::Hold].into_iter().any(is_set);
        options.sets_keep |= is_set(SettingName::Keep);
        options.sets_cooldown |= is_set(SettingName::Cooldown);
        options.policy(loans)
    }
}

/// The options of a node that the group can override.
struct OverridableOptions {
    load: LoadConfig,
    loans: LoanConfig,
    /// How long a member may be unreachable before it is removed from the group.
    forget: Duration,
}

macro_rules! declare_set {
    ($( $(#[$about:meta])+ $setting:ident $form:tt => $($option:ident).+; )+) => {
        impl OverridableOptions {
            /// Sets an option from the numeric encoding of a group setting; see [`SettingName::read`].
            fn set(&mut self, name: SettingName, number: u64) {
                match name {
                    $(SettingName::$setting => FromSetting::set(&mut self.$($option).+, number)),+
                }
            }
        }
    };
}
for_each_setting!(declare_set);

/// An option type that can be decoded from a group setting's numeric value.
trait FromSetting {
    fn set(&mut self, number: u64);
}

impl FromSetting for u64 {
    fn set(&mut self, number: u64) {
        *self = number;
    }
}

impl FromSetting for u32 {
    fn set(&mut self, number: u64) {
        *self = u32::try_from(number).unwrap_or(u32::MAX);
    }
}

/// 0 stands for no limit.
impl FromSetting for Option<u32> {
    fn set(&mut self, number: u64) {
        *self = Some(u32::try_from(number).unwrap_or(u32::MAX)).filter(|limit| *limit > 0);
    }
}

impl FromSetting for Duration {
    fn set(&mut self, number: u64) {
        *self = Duration::from_millis(number);
    }
}

impl FromSetting for Permille {
    fn set(&mut self, number: u64) {
        *self = Permille::new(number);
    }
}

impl FromSetting for Lend {
    /// An unknown value from a newer version leaves the option unchanged.
    fn set(&mut self, number: u64) {
        *self = usize::try_from(number).ok().and_then(|at| Lend::ALL.get(at).copied()).unwrap_or(*self);
    }
}

impl GroupHandler<'_> {
    /// Applies a group setting. `None` means that it was unset, so this node's own option applies again.
    pub(super) fn apply_setting(&mut self, name: SettingName, value: Option<u64>) {
        match value {
            Some(value) => drop(self.settings.agreed.insert(name, value)),
            None => drop(self.settings.agreed.remove(&name)),
        }
        // Recompute from all settings each time, so that every member gets the same result regardless of the order of
        // changes and restarts.
        let loans = self.settings.loan_options.clone();
        let mut options =
            OverridableOptions { load: self.own.config.load.clone(), loans, forget: self.own.config.forget };
        for (name, number) in &self.settings.agreed {
            options.set(*name, *number);
        }
        // The agreed capacity may be below this node's own release threshold, which must never exceed the capacity.
        options.load.release = options.load.release.min(options.load.capacity);
        if let Err(error) = options.load.check().and_then(|()| options.loans.check()) {
            let what = format!("the group's setting {name} is invalid for this master and is ignored: {error}");
            return self.outbox.log(LogLevel::Warn, what);
        }
        self.load.configure(options.load);
        if let Some(slots) = &mut self.slots {
            slots.configure(self.settings.slot_policy(&options.loans));
        }
        if let Some(loans) = &mut self.loans {
            loans.configure(options.loans);
        }
        if let Some(group) = &mut self.group {
            group.set_removal_timeout(options.forget.max(self.own.config.timeout));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mutirao_loans::whole::{Lend, LoanConfig};
    use mutirao_state_machine::LoadConfig;
    use mutirao_wire::{Permille, SettingName};

    #[test]
    fn group_settings_have_the_same_limits_as_node_options() {
        // Finds the largest accepted number, bit by bit.
        let limit = |name: SettingName| {
            let bits = (0..64).rev().map(|bit| 1u64 << bit);
            bits.fold(0, |sum, bit| if name.read(&name.value(sum + bit)).is_ok() { sum + bit } else { sum })
        };
        let config = |capacity, release, hold, cpu| LoadConfig {
            capacity,
            release,
            hold: Duration::from_millis(hold),
            cpu_threshold: Permille::new(cpu),
        };
        let capacity = limit(SettingName::Capacity);
        let release = limit(SettingName::Release);
        let hold = limit(SettingName::Hold);
        let cpu = limit(SettingName::CpuThreshold);
        assert!(config(capacity, release, hold, cpu).check().is_ok());
        assert!(config(capacity + 1, release, hold, cpu).check().is_err());
        assert!(config(capacity, release, hold + 1, cpu).check().is_err());
        assert_eq!(cpu, 1000);
        let span = |name| Duration::from_millis(limit(name));
        let workers = |name| u32::try_from(limit(name)).unwrap();
        let loans = LoanConfig {
            keep: workers(SettingName::Keep),
            cap: Some(workers(SettingName::Cap)),
            cooldown: span(SettingName::Cooldown),
            lease: span(SettingName::Lease),
            grace: span(SettingName::Grace),
            ..LoanConfig::default()
        };
        let ms = Duration::from_millis(1);
        assert_eq!(loans.check(), Ok(()));
        assert!(LoanConfig { keep: loans.keep + 1, ..loans.clone() }.check().is_err());
        assert!(LoanConfig { cap: loans.cap.map(|cap| cap + 1), ..loans.clone() }.check().is_err());
        assert!(LoanConfig { cooldown: loans.cooldown + ms, ..loans.clone() }.check().is_err());
        assert!(LoanConfig { lease: loans.lease + ms, ..loans.clone() }.check().is_err());
        assert!(LoanConfig { grace: loans.grace + ms, ..loans.clone() }.check().is_err());
        for (number, lend) in (0..).zip(Lend::ALL) {
            assert_eq!(SettingName::Lend.value(number).as_str(), format!("\"{}\"", lend.as_str()));
        }
    }
}
