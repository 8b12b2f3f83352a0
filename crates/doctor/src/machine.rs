//! The checks that look only at this machine, without querying a node.

use std::env;
use std::time::Duration;

use mutirao_lab::circles::{former_circles, overview};
use mutirao_lab::home::LabHome;
use mutirao_lab::roster::MemberRole;
use mutirao_os::PROGRAM;
use mutirao_service::gpus::{GpuMeasurement, GpuMeter, GpuOffer, GpuToolError};
use mutirao_supervisor::gpus::{DETECTS, consent, describe, has_own_worker, offer_of};
use mutirao_supervisor::machine::MachineConfig;
use mutirao_supervisor::{SUPERVISOR, lifetime, slurm, waiting};
use mutirao_wire::needs::WorkerResources;

use crate::findings::{self, DoctorFinding, ok, problem, warning};

/// The findings about this machine. Empty unless the machine is marked as up and has a master or a worker.
pub(crate) fn processes_and_circles() -> Vec<DoctorFinding> {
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
    found.extend(overview(&home).unwrap_or_default().iter().flat_map(findings::circle));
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

/// The findings about this machine's GPUs. Returns within `patience`.
pub(crate) fn gpus(patience: Duration) -> Vec<DoctorFinding> {
    let machine: MachineConfig = LabHome::find().and_then(|home| home.load()).unwrap_or_default();
    let is_in_lab = machine.is_up && has_own_worker(&machine);
    let offer = match is_in_lab {
        true => offer_of(&machine),
        false => GpuOffer::with_variables(DETECTS, &WorkerResources::default(), &|name| env::var_os(name)),
    };
    let Some(offer) = offer else { return Vec::new() };
    let is_wanted = is_in_lab && consent(&machine) == Some(true);
    let is_withheld = is_in_lab && !is_wanted && !offer.is_declared();
    let GpuMeasurement { gpus, notes, warnings, error, .. } = GpuMeter::default().measure(&offer, patience);
    let mut found = Vec::from_iter(notes.into_iter().map(ok));
    let advice = "run nvidia-smi to see the state of the cards; reboot the machine if one is lost or needs a reset";
    found.extend(warnings.into_iter().map(|text| if is_withheld { ok(text) } else { warning(text, advice) }));
    found.push(match error {
        Some(error @ GpuToolError::Missing) if is_wanted => warning(
            format!("{error}, so no GPU is detected"),
            "install NVIDIA's driver, or run `mutirao up --env PATH` in a terminal that finds nvidia-smi",
        ),
        Some(error @ GpuToolError::Missing) => ok(format!("{error}, so NVIDIA GPUs are neither detected nor measured")),
        Some(error) if is_withheld => ok(format!("no GPU is offered, and {error}")),
        Some(error @ GpuToolError::Unusable(_)) => {
            warning(error, "check that nvidia-smi works in a terminal, or update NVIDIA's driver")
        }
        Some(GpuToolError::Pending) => warning(
            format!("not checked: nvidia-smi has not answered within {:.1} s", patience.as_secs_f64()),
            "allow more time with --timeout; persistence mode (`sudo nvidia-smi -pm 1`) speeds up a slow driver",
        ),
        Some(error) => warning(
            format!("{error}; the GPUs are not measured"),
            "run nvidia-smi to see the state of the driver; after a driver update or a lost card, reboot the machine",
        ),
        None if gpus.is_empty() => ok("no NVIDIA GPU is measured"),
        None if is_withheld => {
            ok(format!("found {}, which only `{PROGRAM} up --detect-gpus` offers to the lab", describe(&gpus)))
        }
        None => ok(format!("found {}", describe(&gpus))),
    });
    found
}
