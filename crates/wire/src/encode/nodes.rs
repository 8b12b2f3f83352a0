//! Writes what nodes say about themselves, and errors.

use super::object::Object;
use crate::{ErrorAnswer, Heartbeat};

impl<'o> Object<'o> {
    pub(super) fn heartbeat(self, heartbeat: &Heartbeat) -> Object<'o> {
        let line = self.maybe("SERVER_UUID", heartbeat.sender.as_ref().map(|id| id.as_str()));
        match &heartbeat.presence {
            Some(presence) => line.all(presence),
            None => line,
        }
    }

    pub(super) fn error(self, error: &ErrorAnswer) -> Object<'o> {
        self.text("ERROR", error.code.as_str()).sentence("DETAIL", &error.detail).flag("RETRY", error.retry)
    }
}
