//! Detects this machine's resources, and tells a job which of them it has been granted.

use std::env;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use mutirao_wire::gpus::GPU;
use mutirao_wire::needs::{ResourceGrant, WorkerResources};
use mutirao_wire::{InvalidInput, ServiceName};
use serde_json::{Map, Value};

pub(super) const DEVICES: &str = "CUDA_VISIBLE_DEVICES";
pub(super) const DEVICE_ORDER: &str = "CUDA_DEVICE_ORDER";
pub(super) const SLOTS_VARIABLE: &str = "JOB_SLOTS";
pub(super) const GPU_MEMORY_VARIABLE: &str = "JOB_GPU_MEMORY";

pub(super) const BUS_ORDER: &str = "PCI_BUS_ID";

/// The names of one unit of a counted resource. They differ only for a GPU whose index CUDA might read differently.
#[derive(Clone, Debug)]
pub(super) struct DeviceIds {
    /// Its entry in a variable such as `NEEDS_GPU`.
    pub(super) granted: String,
    /// Its entry in `CUDA_VISIBLE_DEVICES`.
    pub(super) cuda: String,
}

impl DeviceIds {
    fn same(id: String) -> DeviceIds {
        DeviceIds { granted: id.clone(), cuda: id }
    }
}

/// The ids of each unit of `gpu`, in bus order, if the cards are measured. Like the variables that select the cards, it
/// belongs to the whole process.
static MEASURED_DEVICES: Mutex<Vec<DeviceIds>> = Mutex::new(Vec::new());
/// Whether the worker's owner has agreed to detection.
static ARE_GPUS_DETECTED: AtomicBool = AtomicBool::new(false);

pub(super) fn measured_devices() -> MutexGuard<'static, Vec<DeviceIds>> {
    MEASURED_DEVICES.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn set_measured_devices(devices: Vec<DeviceIds>) {
    *measured_devices() = devices;
}

pub(super) fn set_gpus_detected(are_detected: bool) {
    ARE_GPUS_DETECTED.store(are_detected, Ordering::Relaxed);
}

pub(super) fn are_gpus_detected() -> bool {
    ARE_GPUS_DETECTED.load(Ordering::Relaxed)
}

/// Makes a command number the cards as `nvidia-smi` does, if they are detected and the owner has chosen no order.
pub(super) fn apply_device_order(command: &mut Command) {
    if are_gpus_detected() && env::var_os(DEVICE_ORDER).is_none() {
        command.env(DEVICE_ORDER, BUS_ORDER);
    }
}

/// The memory available to this process in bytes: the machine's total, or the lowest cgroup limit if that is less.
pub fn usable_memory() -> u64 {
    machine_memory().0.min(mutirao_process::cgroup::memory_limit().unwrap_or(u64::MAX))
}

/// Returns the machine's total and used memory in bytes, or zeros if `sysinfo` does not support the operating system.
pub(crate) fn machine_memory() -> (u64, u64) {
    let wanted = sysinfo::RefreshKind::nothing().with_memory(sysinfo::MemoryRefreshKind::nothing().with_ram());
    sysinfo::System::new_with_specifics(wanted).map_or((0, 0), |system| (system.total_memory(), system.used_memory()))
}

/// The GPUs that this process is restricted to. `None` if it may use all of them.
pub(super) fn visible_devices() -> Option<Vec<String>> {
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

/// The ids of the granted units of each counted resource. GPU indices are translated to the ids of the measured devices, or
/// else of those that are visible to this process.
fn units(grant: &ResourceGrant) -> impl Iterator<Item = (&ServiceName, Vec<DeviceIds>)> {
    grant.units.iter().map(|(name, units)| {
        let devices = if name.as_str() == GPU { device_ids() } else { Vec::new() };
        let device_id =
            |unit: &u32| devices.get(*unit as usize).cloned().unwrap_or_else(|| DeviceIds::same(unit.to_string()));
        (name, units.iter().map(device_id).collect())
    })
}

fn device_ids() -> Vec<DeviceIds> {
    let measured = measured_devices().clone();
    if measured.is_empty() { visible_devices().into_iter().flatten().map(DeviceIds::same).collect() } else { measured }
}

fn granted_ids(units: &[DeviceIds]) -> Vec<String> {
    units.iter().map(|ids| ids.granted.clone()).collect()
}

fn cuda_ids(units: &[DeviceIds]) -> Vec<String> {
    units.iter().map(|ids| ids.cuda.clone()).collect()
}

/// The environment variables that describe a resource grant to a job's command or an app instance.
pub fn variables(grant: Option<&ResourceGrant>) -> Vec<(String, String)> {
    let mut variables = vec![(SLOTS_VARIABLE.to_owned(), grant.map_or(1, |it| it.needs.slots()).to_string())];
    if crate::SlurmAllocation::current().is_some() {
        variables.push(("SLURM_CPUS_PER_TASK".to_owned(), variables[0].1.clone()));
    }
    let Some(grant) = grant else { return variables };
    variables.extend(grant.needs.memory().map(|bytes| ("JOB_MEMORY".to_owned(), bytes.to_string())));
    variables.extend(grant.needs.gpu_memory().map(|bytes| (GPU_MEMORY_VARIABLE.to_owned(), bytes.to_string())));
    for (name, units) in units(grant) {
        let variable = format!("NEEDS_{}", name.as_str().to_ascii_uppercase().replace('-', "_"));
        variables.push((variable, granted_ids(&units).join(",")));
        if name.as_str() == GPU {
            variables.push((DEVICES.to_owned(), cuda_ids(&units).join(",")));
            // CUDA would otherwise number the fastest card first, and the job might not get the one that was measured.
            if !measured_devices().is_empty() {
                variables.push((DEVICE_ORDER.to_owned(), BUS_ORDER.to_owned()));
            }
        }
    }
    variables
}

/// The CUDA ids of a run's GPUs. `None` if it needs no GPU. `Some(None)` means all GPUs of the machine: the worker does
/// not allocate GPUs individually, and is not restricted to a subset.
pub(super) fn gpus(grant: &ResourceGrant) -> Option<Option<Vec<String>>> {
    let counted = units(grant).find(|(name, units)| name.as_str() == GPU && !units.is_empty());
    let is_needed = grant.needs.gpu_count() > 0;
    is_needed.then(|| counted.map(|(_, units)| cuda_ids(&units)).or_else(visible_devices))
}

/// The JSON fields that describe the grant in a request to a service program, each preceded by a comma.
pub(super) fn json_fields(grant: &ResourceGrant) -> String {
    let memory = grant.needs.memory().map(|bytes| format!(",\"MEMORY\":{bytes}")).unwrap_or_default();
    let gpu_memory = grant.needs.gpu_memory().map(|bytes| format!(",\"GPU_MEMORY\":{bytes}")).unwrap_or_default();
    let named: Map<String, Value> =
        units(grant).map(|(name, units)| (name.to_string(), granted_ids(&units).into())).collect();
    format!(",\"SLOTS\":{}{memory}{gpu_memory},\"NEEDS\":{}", grant.needs.slots(), Value::Object(named))
}

#[cfg(test)]
mod tests {
    use mutirao_wire::Needs;

    use super::*;

    #[test]
    fn a_job_that_asks_only_for_gpu_memory_has_a_device_in_the_sandbox() {
        let units = vec![(ServiceName::new(GPU).unwrap(), vec![0])];
        let grant = ResourceGrant { needs: Needs::default().with_gpu_memory(1), units, ..ResourceGrant::default() };
        assert_eq!(gpus(&grant).flatten().map(|devices| devices.len()), Some(1));
    }
}
