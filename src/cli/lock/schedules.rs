//! Finds the definition, next run and last run of each schedule, for `mutirao schedule ls`. The process that runs a
//! schedule publishes these in a record, which is checked here against the ledger.

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use mutirao_client::Client;
use mutirao_client::ask::AskError;
use mutirao_locks::record::{RUN_PREFIX, RunRecord, SCHEDULE_PREFIX, ScheduleRecord};
use mutirao_wire::Lease;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// The status of one schedule.
#[derive(Debug, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) struct ScheduleStatus {
    schedule: String,
    /// The time of the next run. `None` while no process runs the schedule.
    next_run: Option<u64>,
    last_run: Option<RunRecord>,
    /// Who last published the schedule: the subject claim of the publisher's token. The master adds it to the schedule
    /// record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) owner: Option<String>,
}

/// The status of each schedule, by lease name.
pub(crate) type ScheduleStatuses = BTreeMap<String, ScheduleStatus>;

impl ScheduleStatus {
    fn new(lease: &Lease, schedule: ScheduleRecord, run: Option<RunRecord>) -> ScheduleStatus {
        let is_in_force = |fence| lease.holder.is_some() && fence == Some(lease.fence);
        // Fall back to the ledger, which records a run even if the holder failed before publishing anything.
        let claimed = (lease.tick > 0).then(|| RunRecord { tick: lease.tick, ..RunRecord::default() });
        let mut last_run = run.filter(|run| run.tick >= lease.tick).or(claimed);
        if let Some(run) = &mut last_run {
            let is_about_to_start = is_in_force(Some(schedule.fence)) && schedule.next_run == run.tick;
            let state = if is_in_force(run.fence) || is_about_to_start { "running" } else { "unknown" };
            run.result.get_or_insert_with(|| state.to_owned());
        }
        let next_run = is_in_force(Some(schedule.fence)).then_some(schedule.next_run);
        ScheduleStatus { schedule: schedule.schedule, next_run, last_run, owner: None }
    }

    /// The table cells for the schedule, next run, last run and result, with times in `zone`.
    pub(crate) fn cells(&self, zone: &TimeZone) -> [String; 4] {
        let time = |unix: Option<u64>| {
            let time = Timestamp::from_second(unix?.try_into().ok()?).ok()?.to_zoned_datetime(zone.clone());
            Some(time.strftime(if time.second() == 0 { "%F %R %Z" } else { "%F %T %Z" }).to_string())
        };
        let run = self.last_run.as_ref();
        let last = time(run.map(|run| run.started.unwrap_or(run.tick)));
        [Some(self.schedule.clone()), time(self.next_run), last, run.and_then(|run| run.result.clone())]
            .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
    }
}

/// Reads the schedule records for these leases, ignoring any that are malformed.
pub(crate) fn read(client: &mut Client, leases: &[Lease]) -> Result<ScheduleStatuses, AskError> {
    let keys = client.keys(SCHEDULE_PREFIX)?;
    let mut schedules = ScheduleStatuses::new();
    for key in keys.iter().map(|entry| &entry.key) {
        let Some(lease) = leases.iter().find(|lease| key.strip_prefix(SCHEDULE_PREFIX) == Some(&lease.name)) else {
            continue;
        };
        let record = client.read(key)?.and_then(|value| serde_json::from_slice(&value).ok());
        let record: serde_json::Value = record.unwrap_or_default();
        let owner = record["OWNER"].as_str().map(str::to_owned);
        let Ok(schedule) = serde_json::from_value(record) else { continue };
        let run = client.read(&format!("{RUN_PREFIX}{}", lease.name))?;
        let run = run.and_then(|value| serde_json::from_slice(&value).ok());
        schedules.insert(lease.name.clone(), ScheduleStatus { owner, ..ScheduleStatus::new(lease, schedule, run) });
    }
    Ok(schedules)
}

/// Adds the schedule fields to each lease in an answer. The rest of the line is unchanged.
pub(crate) fn add_to(line: &str, schedules: &ScheduleStatuses) -> String {
    #[derive(Deserialize)]
    struct RawLeasePage<'a> {
        #[serde(rename = "LEASES", borrow)]
        leases: Vec<&'a RawValue>,
    }
    let extended = |lease: &str| {
        let fields: serde_json::Value = serde_json::from_str(lease).ok()?;
        let more = serde_json::to_string(schedules.get(fields["NAME"].as_str()?)?).ok()?;
        Some(format!("{},{}", lease.strip_suffix('}')?, more.strip_prefix('{')?))
    };
    let leases = serde_json::from_str::<RawLeasePage<'_>>(line).map(|page| page.leases).unwrap_or_default();
    leases.iter().fold(line.to_owned(), |line, lease| match extended(lease.get()) {
        Some(longer) => line.replacen(lease.get(), &longer, 1),
        None => line,
    })
}
