//! Detects this machine's resources, and tells a job which of them it has been granted.

use std::env;

use mutirao_wire::needs::{ResourceGrant, WorkerResources};
use mutirao_wire::{InvalidInput, ServiceName};
use serde_json::{Map, Value};

/// The resource name for the devices in [`DEVICES`].
const GPU: &str = "gpu";
pub(super) const DEVICES: &str = "CUDA_VISIBLE_DEVICES";

/// The memory available to this process in bytes: the machine's total, or the lowest cgroup limit if that is less.
pub fn usable_memory() -> u64 {
    let mut system = sysinfo::System::new();
    system.refresh_memory_specifics(sysinfo::MemoryRefreshKind::nothing().with_ram());
    system.total_memory().min(mutirao_process::cgroup::memory_limit().unwrap_or(u64::MAX))
}

/// The GPUs that this process is restricted to. `None` if it may use all of them.
fn visible_devices() -> Option<Vec<String>> {
    match crate::SlurmAllocation::current() {
        Some(allocation) if !allocation.gpus.is_empty() => Some(allocation.gpus.clone()),
        _ => Some(parse_devices(&env::var(DEVICES).ok()?)),
    }
}

/// Parses a device list. Like CUDA, it stops at a negative number.
pub(super) fn parse_devices(list: &str) -> Vec<String> {
    let devices = list.split(',').map(str::trim).take_while(|device| !device.is_empty() && !device.starts_with('-'));
    devices.map(str::to_owned).collect()
}

/// Checks that a worker does not claim more GPUs than it may use.
///
/// # Errors
/// A message, if `CUDA_VISIBLE_DEVICES` lists fewer.
pub fn check_devices(resources: &WorkerResources) -> Result<(), InvalidInput> {
    let claimed =
        resources.named.all().iter().find(|(name, _)| name.as_str() == GPU).map(|(_, count)| count.unwrap_or(1));
    match claimed.zip(visible_devices().map(|devices| devices.len())) {
        Some((claimed, visible)) if claimed as usize > visible => {
            Err(format!("cannot offer {claimed} of `{GPU}`, because {DEVICES} lists only {visible} devices").into())
        }
        _ => Ok(()),
    }
}

/// The ids of the granted units of each counted resource. GPU indices are translated to the ids of the devices that are
/// visible to this process.
fn units(grant: &ResourceGrant) -> impl Iterator<Item = (&ServiceName, Vec<String>)> {
    grant.units.iter().map(|(name, units)| {
        let devices = if name.as_str() == GPU { visible_devices().unwrap_or_default() } else { Vec::new() };
        let device_id = |unit: &u32| devices.get(*unit as usize).cloned().unwrap_or_else(|| unit.to_string());
        (name, units.iter().map(device_id).collect())
    })
}

/// The environment variables that describe a resource grant to a job's command or an app instance.
pub fn variables(grant: Option<&ResourceGrant>) -> Vec<(String, String)> {
    let mut variables = vec![("JOB_SLOTS".to_owned(), grant.map_or(1, |it| it.needs.slots()).to_string())];
    if crate::SlurmAllocation::current().is_some() {
        variables.push(("SLURM_CPUS_PER_TASK".to_owned(), variables[0].1.clone()));
    }
    let Some(grant) = grant else { return variables };
    variables.extend(grant.needs.memory().map(|bytes| ("JOB_MEMORY".to_owned(), bytes.to_string())));
    for (name, units) in units(grant) {
        variables.push((format!("NEEDS_{}", name.as_str().to_ascii_uppercase().replace('-', "_")), units.join(",")));
        variables.extend((name.as_str() == GPU).then(|| (DEVICES.to_owned(), units.join(","))));
    }
    variables
}

/// The CUDA ids of a run's GPUs. `None` if it needs no GPU. `Some(None)` means all GPUs of the machine: the worker does
/// not allocate GPUs individually, and is not restricted to a subset.
pub(super) fn gpus(grant: &ResourceGrant) -> Option<Option<Vec<String>>> {
    let counted = units(grant).find(|(name, units)| name.as_str() == GPU && !units.is_empty());
    let is_needed = grant.needs.named().iter().any(|(name, _)| name.as_str() == GPU);
    is_needed.then(|| counted.map(|(_, units)| units).or_else(visible_devices))
}

/// The JSON fields that describe the grant in a request to a service program, each preceded by a comma.
pub(super) fn json_fields(grant: &ResourceGrant) -> String {
    let memory = grant.needs.memory().map(|bytes| format!(",\"MEMORY\":{bytes}")).unwrap_or_default();
    let named: Map<String, Value> = units(grant).map(|(name, units)| (name.to_string(), units.into())).collect();
    format!(",\"SLOTS\":{}{memory},\"NEEDS\":{}", grant.needs.slots(), Value::Object(named))
}
