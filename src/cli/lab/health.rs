//! The `node doctor` checks that only read this machine's lab directory, without querying a node.

use mutirao_lab::circles::{former_circles, overview};
use mutirao_lab::home::LabHome;
use mutirao_lab::roster::MemberRole;
use mutirao_process::sandbox::SandboxSupport;
use mutirao_supervisor::machine::MachineConfig;
use mutirao_supervisor::{SUPERVISOR, lifetime, slurm, waiting};

use crate::cli::doctor::findings::{DoctorFinding, ok, problem, warning};

/// Probes which sandboxing features would be available to a worker run by the current OS user.
pub(crate) fn sandbox() -> SandboxSupport {
    SandboxSupport::probe(LabHome::find().ok().map(|home| home.0).as_slice())
}

/// The `doctor` findings about this machine. Empty unless the machine is marked as up and has a master or a worker.
pub(crate) fn findings() -> Vec<DoctorFinding> {
    let Ok(home) = LabHome::find() else { return Vec::new() };
    let machine: MachineConfig = home.load().unwrap_or_default();
    let mut found = Vec::new();
    if !machine.is_up || machine.role < MemberRole::Worker {
        return found;
    }
    if !machine.program.exists() {
        let detail =
            format!("the program {} is gone, so mutirao will not start after a reboot", machine.program.display());
        found.push(problem(
            detail,
            "install mutirao in a permanent location, and type `mutirao up` with that copy; running jobs continue",
        ));
    }
    for node in machine.nodes().iter().filter(|node| !home.is_running(node.as_str())) {
        if *node == MemberRole::Worker && matches!(lifetime::report(&home), Ok(Some(_))) {
            continue;
        }
        let detail =
            format!("the {} of this machine is not running; see {}", node.as_str(), home.path("log").display());
        found.push(warning(detail, "`mutirao up` starts it, or shows why it cannot start"));
    }
    if machine.max_allocations().is_some() && !home.is_running(SUPERVISOR) {
        found.push(problem("the process that asks Slurm for allocations is not running", "`mutirao up` starts it"));
    }
    let waits = waiting::read_reason(&home, &machine, MemberRole::Worker);
    found.extend(waits.map(|text| warning(text, "wait, or stop these jobs with `mutirao up --now`")));
    found.extend(overview(&home).unwrap_or_default().iter().flat_map(super::circles::findings));
    for (name, why) in former_circles(&home).unwrap_or_default() {
        found.push(ok(format!(
            "circle {name}: {why}, so its members are no longer neighbours; rejoining needs a new invitation"
        )));
    }
    let relayed = slurm::relay::addresses(&home).join(", ");
    if !relayed.is_empty() {
        found.push(ok(format!(
            "compute nodes cannot reach the lab directly, so this login node relays for them at {relayed}"
        )));
    }
    found
}
