//! Adds the time zone and the locale of this master to the commands that run at neighbours. The stored job stays as it is.

use mutirao_wire::command::{has_room_for_files, with_locale};
use mutirao_wire::{JobOrder, Json, is_shell};

use super::Slots;

impl Slots {
    /// See [`crate::slots::SlotConfig::locale`].
    pub fn set_locale(&mut self, locale: Option<Json>) {
        self.borrowing.locale = locale;
    }

    pub(super) fn add_locale(&self, order: &mut JobOrder) {
        if is_shell(&order.service, &order.method)
            && let Some(locale) = &self.borrowing.locale
            && let Some(params) = with_locale(&order.params, locale)
            && has_room_for_files(&params)
        {
            order.params = params;
        }
    }
}
