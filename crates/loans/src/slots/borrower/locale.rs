//! Adds this master's time zone and locale to commands sent to neighbours. The stored job is not modified.

use mutirao_wire::command::{has_space_for_files, with_locale};
use mutirao_wire::{JobOrder, Json, is_shell};

use super::SlotLoans;

impl SlotLoans {
    /// See [`crate::slots::SlotConfig::locale`].
    pub fn set_locale(&mut self, locale: Option<Json>) {
        self.borrowing.locale = locale;
    }

    pub(super) fn add_locale(&self, order: &mut JobOrder) {
        if is_shell(&order.service, &order.method)
            && let Some(locale) = &self.borrowing.locale
            && let Some(params) = with_locale(&order.params, locale)
            && has_space_for_files(&params)
        {
            order.params = params;
        }
    }
}
