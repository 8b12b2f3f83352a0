//! Types for third-party programs' answers to `HEARTBEAT` and `LOAD`. Such answers may omit most fields, so the
//! native answer types cannot hold them.

use crate::declaration::declare::{Declared, declare};
use crate::declaration::parts::ParseMode;
use crate::decode::{fields_of, guess};
use crate::{LoadField, LoadReport, Permille, is_valid_name};

/// The CPU load assumed for a peer that does not report it, in thousandths.
const ASSUMED_CPU: u64 = 500;

/// Details from a heartbeat answer that lacks some or all of the fields in which a native node describes itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct HeartbeatDetails {
    /// `NAME`, used only for display.
    pub name: Option<String>,
    /// Whether the peer counts as a classroom program: either its dialect is configured as one, or its answer has
    /// `SERVER_UUID` and no `SERVER_ID`.
    pub is_course: bool,
    /// The values of the load that are missing from an answer in the native form. `Presence` has zeros for them.
    pub omitted: Vec<LoadField>,
}

impl HeartbeatDetails {
    pub(crate) fn from_line(line: &[u8]) -> Option<HeartbeatDetails> {
        let (_, fields) = fields_of(line)?;
        let name = fields.text("NAME").filter(|name| is_valid_name(name)).map(str::to_owned);
        Some(HeartbeatDetails { name, is_course: fields.text("SERVER_ID").is_none(), omitted: Vec::new() })
    }

    /// The details of an answer in the native form. `None` if its load is complete, as that of a native node is.
    pub(crate) fn from_native_form(line: &[u8]) -> Option<HeartbeatDetails> {
        let (_, fields) = fields_of(line)?;
        let omitted = PeerLoad::read(fields.parts.with_mode(ParseMode::Lenient)).unwrap_or_default().unreported();
        (!omitted.is_empty()).then(|| HeartbeatDetails { omitted, ..HeartbeatDetails::default() })
    }
}

declare! {
    /// The load that a third-party program reports. It has at least one of `CPU`, `PENDING` and `SATURATED`.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct PeerLoad {
        /// `CPU`, as in [`LoadReport`].
        pub cpu: Option<Permille> = "CPU",
        /// `MEMORY`: the machine's memory use.
        pub memory: Option<Permille> = "MEMORY",
        /// `PENDING`: the number of waiting jobs.
        pub pending: Option<u64> = "PENDING",
        /// `RUNNING`: the number of running jobs.
        pub running: Option<u64> = "RUNNING",
        /// `WORKERS`: the number of workers.
        pub workers: Option<u64> = "WORKERS",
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

    /// The values of `load` that are not `omitted`.
    pub fn from_report(load: LoadReport, omitted: &[LoadField]) -> PeerLoad {
        let has = |field| !omitted.contains(&field);
        PeerLoad {
            cpu: has(LoadField::Cpu).then_some(load.cpu),
            memory: has(LoadField::Memory).then_some(load.memory),
            pending: has(LoadField::Pending).then_some(load.pending),
            running: has(LoadField::Running).then_some(load.running),
            workers: has(LoadField::Workers).then_some(load.workers),
            saturated: has(LoadField::Saturated).then_some(load.saturated),
        }
    }

    /// Converts to a full report. A missing CPU load is assumed to be 50 %, and any other missing value zero.
    pub fn report(&self) -> LoadReport {
        LoadReport {
            cpu: self.cpu.unwrap_or(Permille::new(ASSUMED_CPU)),
            memory: self.memory.unwrap_or_default(),
            pending: self.pending.unwrap_or_default(),
            running: self.running.unwrap_or_default(),
            workers: self.workers.unwrap_or_default(),
            saturated: self.saturated.unwrap_or_default(),
        }
    }

    /// The missing values.
    pub fn unreported(&self) -> Vec<LoadField> {
        let fields = [
            (LoadField::Cpu, self.cpu.is_none()),
            (LoadField::Memory, self.memory.is_none()),
            (LoadField::Pending, self.pending.is_none()),
            (LoadField::Running, self.running.is_none()),
            (LoadField::Workers, self.workers.is_none()),
            (LoadField::Saturated, self.saturated.is_none()),
        ];
        fields.into_iter().filter_map(|(field, is_missing)| is_missing.then_some(field)).collect()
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
        let saturated = LoadReport { saturated: true, cpu: Permille::new(ASSUMED_CPU), ..LoadReport::default() };
        assert_eq!(read(r#""response":"ok","saturated":true"#), Some(Ok(saturated)));
    }

    #[test]
    fn values_that_a_heartbeat_omits_or_garbles_are_not_taken_for_zeros() {
        let omitted = |cpu: &str| {
            let line = format!(r#"{{{cpu}"MEMORY":0,"PENDING":9,"RUNNING":0,"WORKERS":0,"SATURATED":false}}"#);
            HeartbeatDetails::from_native_form(line.as_bytes()).map(|details| details.omitted)
        };
        assert_eq!(omitted(r#""CPU":0,"#), None);
        assert_eq!([omitted(""), omitted(r#""CPU":"low","#)], [Some(vec![LoadField::Cpu]), Some(vec![LoadField::Cpu])]);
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
