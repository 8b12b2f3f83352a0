//! Adds the time zone and the locale of this master to the commands that run at neighbours. The stored job stays as it is.

use mutirao_wire::command::with_locale;
use mutirao_wire::{JobOrder, Json, MAX_JSON_BYTES, is_shell};

use super::Slots;

/// This many bytes of the parameters stay free, because masters later add a description of the files of the job.
const ROOM_FOR_FILES: usize = 4096;

impl Slots {
    /// See [`crate::slots::SlotConfig::locale`].
    pub fn set_locale(&mut self, locale: Option<Json>) {
        self.borrowing.locale = locale;
    }

    pub(super) fn add_locale(&self, order: &mut JobOrder) {
        if is_shell(&order.service, &order.method)
            && let Some(locale) = &self.borrowing.locale
            && let Some(params) = with_locale(&order.params, locale)
            && params.as_str().len() + ROOM_FOR_FILES <= MAX_JSON_BYTES
        {
            order.params = params;
        }
    }
}
