//! Types for third-party programs' answers to `HEARTBEAT` and `LOAD`. Such answers may omit most fields, so the
//! library's public answer types cannot hold them.

use crate::declaration::declare::{Declared, OrDefault, declare};
use crate::declaration::parts::ParseMode;
use crate::decode::{fields_of, guess};
use crate::{LoadReport, Permille, is_valid_name};

/// Details from a heartbeat answer that lacks the fields in which a native node describes itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct HeartbeatDetails {
    /// `NAME`, used only for display.
    pub name: Option<String>,
    /// Whether the peer counts as a classroom program: either its dialect is configured as one, or its answer has
    /// `SERVER_UUID` and no `SERVER_ID`.
    pub is_course: bool,
}

impl HeartbeatDetails {
    pub(crate) fn from_line(line: &[u8]) -> Option<HeartbeatDetails> {
        let (_, fields) = fields_of(line)?;
        let name = fields.text("NAME").filter(|name| is_valid_name(name)).map(str::to_owned);
        Some(HeartbeatDetails { name, is_course: fields.text("SERVER_ID").is_none() })
    }
}

declare! {
    /// The load that a third-party program reports. It has at least one of `CPU`, `PENDING` and `SATURATED`.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct PeerLoad {
        /// `CPU`, as in [`LoadReport`].
        pub cpu: Option<Permille> = "CPU",
        /// `MEMORY`: the machine's memory use.
        pub memory: Permille = "MEMORY" as OrDefault,
        /// `PENDING`: the number of waiting jobs.
        pub pending: Option<u64> = "PENDING",
        /// `RUNNING`: the number of running jobs.
        pub running: u64 = "RUNNING" as OrDefault,
        /// `WORKERS`: the number of workers.
        pub workers: u64 = "WORKERS" as OrDefault,
        /// `SATURATED`: whether the peer has more work than it can handle.
        pub saturated: Option<bool> = "SATURATED",
    }
}

impl PeerLoad {
    /// Parses the answer to `LOAD`. Returns `None` if it reports no load. An invalid field is an error, so that a peer
    /// with `"SATURATED":"yes"` is not mistaken for an idle one.
    pub(crate) fn read_line(line: &[u8]) -> Option<Result<PeerLoad, String>> {
        let (_, fields) = fields_of(line)?;
        if !guess::text_of(&fields, "RESPONSE").is_some_and(|response| response.eq_ignore_ascii_case("OK")) {
            return None;
        }
        match PeerLoad::read(fields.parts.with_mode(ParseMode::Quoted)) {
            Ok(PeerLoad { cpu: None, pending: None, saturated: None, .. }) => None,
            Ok(load) => Some(Ok(load)),
            Err(error) => Some(Err(error.detail)),
        }
    }

    /// Converts to a full report, with zero for each missing field.
    pub fn report(&self) -> LoadReport {
        LoadReport {
            cpu: self.cpu.unwrap_or_default(),
            memory: self.memory,
            pending: self.pending.unwrap_or_default(),
            running: self.running,
            workers: self.workers,
            saturated: self.saturated.unwrap_or_default(),
        }
    }
}

impl From<LoadReport> for PeerLoad {
    fn from(LoadReport { cpu, memory, pending, running, workers, saturated }: LoadReport) -> PeerLoad {
        PeerLoad { cpu: Some(cpu), memory, pending: Some(pending), running, workers, saturated: Some(saturated) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(fields: &str) -> Option<Result<LoadReport, String>> {
        let line = format!(r#"{{"TASK":"LOAD",{fields}}}"#);
        PeerLoad::read_line(line.as_bytes()).map(|load| load.map(|load| load.report()))
    }

    #[test]
    fn one_figure_is_enough_in_any_letter_case() {
        let busy = LoadReport { cpu: Permille::new(123), ..LoadReport::default() };
        assert_eq!(read(r#""RESPONSE":"OK","CPU":12.3456"#), Some(Ok(busy)));
        let saturated = LoadReport { saturated: true, ..LoadReport::default() };
        assert_eq!(read(r#""response":"ok","saturated":true"#), Some(Ok(saturated)));
    }

    #[test]
    fn an_answer_without_a_load_or_with_an_invalid_one_is_not_taken_for_an_idle_peer() {
        assert_eq!(read(r#""RESPONSE":"OK""#), None);
        assert_eq!(read(r#""RESPONSE":"ERROR","CPU":1"#), None);
        for (key, value) in [("SATURATED", r#""yes""#), ("CPU", "-1"), ("PENDING", "[]")] {
            let error = read(&format!(r#""RESPONSE":"OK","{key}":{value}"#)).unwrap().unwrap_err();
            assert!(error.contains(key), "{error}");
        }
    }
}
