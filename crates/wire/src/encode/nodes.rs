//! Writes heartbeats and errors.

use super::object::ObjectWriter;
use crate::{ErrorAnswer, Heartbeat};

impl<'o> ObjectWriter<'o> {
    pub(super) fn heartbeat(self, heartbeat: &Heartbeat) -> ObjectWriter<'o> {
        let line = self.maybe("SERVER_UUID", heartbeat.sender.as_ref().map(|id| id.as_str()));
        match &heartbeat.presence {
            Some(presence) => line.flatten(presence),
            None => line,
        }
    }

    pub(super) fn error(self, error: &ErrorAnswer) -> ObjectWriter<'o> {
        let line = self.text("ERROR", error.code.as_str()).message_text("DETAIL", &error.detail);
        line.flag("RETRY", error.retry).maybe("CAUSE", error.cause.map(crate::cause::Cause::as_str))
    }
}
