//! Measures the demand for Slurm allocations: a login node asks each master how many allocations that master's waiting
//! jobs would fill. The query is a field of `POST /lab`, so it is routed and authenticated like a credential renewal.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mutirao_conventions::own_workers::belongs_to;
use mutirao_core::{AllocationBacklog, LoginAnnouncement, PendingWorker};
use mutirao_lab::admission::AdmissionRequest;
use mutirao_lab::contacts::MachineInfo;
use mutirao_lab::home::LabHome;
use mutirao_lab::profile::MemberProfile;
use mutirao_lab::renewal::current_profile;
use mutirao_lab::roster::{LabRoster, MemberRole};
use mutirao_lab::{CredentialError, LabResult};
use mutirao_runtime::in_process::NodeControls;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::machine::MachineConfig;

/// A master that does not answer is skipped for this multiple of the failed request's duration.
const BACKOFF_FACTOR: u32 = 5;

/// A login node's query to a master, which describes the workers that its allocations can provide. The default value
/// says that it provides none.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DemandQuery {
    /// The worker that an allocation with the first `--sbatch` value is expected to provide. `other_kinds` has one
    /// entry for each further value.
    #[serde(rename = "prospect")]
    pub(super) first_kind: PendingWorker,
    #[serde(rename = "further")]
    pub(super) other_kinds: Vec<PendingWorker>,
    /// The Slurm status, shown to users whose jobs are waiting.
    #[serde(rename = "news")]
    pub(super) status: String,
    /// The names of the workers in the login node's allocations.
    pub(super) workers: Vec<String>,
}

/// Why no master has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum DemandError {
    #[error("no master answers")]
    Unreachable,
    #[error("the lab has revoked this machine's membership, so no Slurm allocations are requested")]
    Revoked,
}

/// The backlog that each master reported, keyed by master id.
pub(super) type MasterBacklogs = BTreeMap<String, AllocationBacklog>;

/// The key and addresses with which a login node contacts its lab. If the login node runs a master itself, this adds
/// that master's local address.
pub(super) fn login_node_profile(home: &LabHome, machine: &MachineConfig) -> LabResult<MemberProfile> {
    let mut profile = current_profile(home, machine.role)?;
    if machine.role == MemberRole::Master {
        profile.routes.insert(profile.id(), machine.local_address().to_string());
    }
    Ok(profile)
}

/// Queries all masters, and backs off from offline ones so that they do not slow down the others.
#[derive(Default)]
pub(super) struct DemandPoller {
    skip_until: BTreeMap<String, Instant>,
}

impl DemandPoller {
    pub(super) fn poll(
        &mut self,
        home: &LabHome,
        machine: &MachineConfig,
        query: &DemandQuery,
    ) -> LabResult<Result<MasterBacklogs, DemandError>> {
        let profile = login_node_profile(home, machine)?;
        let request = AdmissionRequest {
            info: MachineInfo::current(home),
            slurm: Some(json!(query)),
            ..AdmissionRequest::default()
        };
        let mut backlogs = MasterBacklogs::new();
        let mut reason = DemandError::Unreachable;
        self.skip_until.retain(|_, until| *until > Instant::now());
        for id in profile.masters.keys() {
            if self.skip_until.contains_key(id) {
                continue;
            }
            let started_at = Instant::now();
            match profile.clone().request(Some(id), &request).map(|answer| answer.slurm) {
                Ok(Some(backlog)) => _ = backlogs.insert(id.clone(), serde_json::from_value(backlog)?),
                Ok(None) => {}
                Err(CredentialError::Revoked) => reason = DemandError::Revoked,
                Err(_) => {
                    let backoff = (started_at.elapsed() * BACKOFF_FACTOR).min(Duration::from_secs(60));
                    self.skip_until.insert(id.clone(), Instant::now() + backoff);
                }
            }
        }
        Ok(if backlogs.is_empty() { Err(reason) } else { Ok(backlogs) })
    }
}

/// Tells the masters to expect no more workers from this login node. A master that misses the message stops expecting
/// them after a timeout.
pub(super) fn withdraw(home: &LabHome, machine: &MachineConfig) {
    let _: LabResult<_> = DemandPoller::default().poll(home, machine, &DemandQuery::default());
}

/// Answers the query of the authenticated member with this id. Returns `None` if there is no query or the member may
/// not add workers.
pub(crate) fn handle_query(home: &LabHome, id: &str, body: &Value, controls: &NodeControls) -> Option<Value> {
    let DemandQuery { first_kind: expected, other_kinds, status, workers } =
        DemandQuery::deserialize(body.get("slurm")?).ok()?;
    let member =
        home.load::<LabRoster>().ok()?.members.remove(id).filter(|member| member.role >= MemberRole::Worker)?;
    let mut expected_workers = Vec::from_iter([expected].into_iter().chain(other_kinds).take(super::MAX_KINDS));
    // The answer says why jobs fail on these workers, which a machine that is not trusted may only learn of its own.
    if let Some(user) = &member.machine_user {
        for kind in &mut expected_workers {
            kind.recent_workers.retain(|worker| belongs_to(worker, user));
        }
    }
    let announcement =
        LoginAnnouncement { member: member.name, pending_workers: expected_workers, status_text: status };
    Some(json!(controls.expect_workers(announcement, workers).unwrap_or_default()))
}
