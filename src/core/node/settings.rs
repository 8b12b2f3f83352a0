//! Settings of the group. They override this node's own options.

use std::time::Duration;

use super::Node;
use crate::core::loans::{Lend, LoanConfig};
use crate::core::{LoadConfig, LogLevel};
use crate::wire::{Permille, SettingName, for_each_setting};

/// The options of a node that the group can override.
struct Options {
    load: LoadConfig,
    loans: LoanConfig,
    /// A member that is gone for this long is removed.
    forget: Duration,
}

macro_rules! declare_set {
    ($( $(#[$about:meta])+ $setting:ident $form:tt => $($option:ident).+; )+) => {
        impl Options {
            /// Sets an option to a number that the group has agreed on: see [`SettingName::read`].
            fn set(&mut self, name: SettingName, number: u64) {
                match name {
                    $(SettingName::$setting => Agreed::set(&mut self.$($option).+, number)),+
                }
            }
        }
    };
}
for_each_setting!(declare_set);

/// An option that can be set to an agreed number.
trait Agreed {
    fn set(&mut self, number: u64);
}

impl Agreed for u64 {
    fn set(&mut self, number: u64) {
        *self = number;
    }
}

impl Agreed for u32 {
    fn set(&mut self, number: u64) {
        *self = u32::try_from(number).unwrap_or(u32::MAX);
    }
}

/// 0 stands for no limit.
impl Agreed for Option<u32> {
    fn set(&mut self, number: u64) {
        *self = Some(u32::try_from(number).unwrap_or(u32::MAX)).filter(|limit| *limit > 0);
    }
}

impl Agreed for Duration {
    fn set(&mut self, number: u64) {
        *self = Duration::from_millis(number);
    }
}

impl Agreed for Permille {
    fn set(&mut self, number: u64) {
        *self = Permille::new(number);
    }
}

impl Agreed for Lend {
    /// A number that only a later version knows changes nothing.
    fn set(&mut self, number: u64) {
        *self = usize::try_from(number).ok().and_then(|at| Lend::ALL.get(at).copied()).unwrap_or(*self);
    }
}

impl Node {
    /// Applies a setting of the group. `None`: the group has none any more, and this node's own option applies again.
    pub(super) fn apply_setting(&mut self, name: SettingName, value: Option<u64>) {
        match value {
            Some(value) => drop(self.agreed.insert(name, value)),
            None => drop(self.agreed.remove(&name)),
        }
        // Computed from all settings each time, so that all members get the same result whatever the order of changes
        // and restarts.
        let loans = self.loan_options.clone();
        let mut options = Options { load: self.config.load.clone(), loans, forget: self.config.forget };
        self.agreed.iter().for_each(|(name, number)| options.set(*name, *number));
        // The agreed capacity may be below this node's own release threshold.
        options.load.release = options.load.release.min(options.load.capacity);
        if let Err(error) = options.load.check().and_then(|()| options.loans.check()) {
            let what = format!("the group's setting {name} does not fit this master and is ignored: {error}");
            return self.log(LogLevel::Warn, what);
        }
        self.load.configure(options.load);
        if let Some(loans) = &mut self.loans {
            loans.configure(options.loans);
        }
        if let Some(group) = &mut self.group {
            group.forget_after(options.forget.max(self.config.timeout));
        }
    }
}
