//! What this machine has for jobs, and how a job is told what it has got of that.

use std::env;

use mutirao_wire::ServiceName;
use mutirao_wire::needs::{Allotment, Stock};
use serde_json::{Map, Value};

/// The name that stands for the devices in [`DEVICES`].
const GPU: &str = "gpu";
pub(super) const DEVICES: &str = "CUDA_VISIBLE_DEVICES";

/// The bytes of memory that this process may use: those of the machine, or the lowest limit of its control groups.
pub fn usable_memory() -> u64 {
    let mut system = sysinfo::System::new();
    system.refresh_memory_specifics(sysinfo::MemoryRefreshKind::nothing().with_ram());
    system.total_memory().min(mutirao_process::cgroup::memory_limit().unwrap_or(u64::MAX))
}

/// The devices to which this process is limited. `None` if it may use all.
fn visible_devices() -> Option<Vec<String>> {
    match crate::Allocation::current() {
        Some(allocation) if !allocation.gpus.is_empty() => Some(allocation.gpus.clone()),
        _ => Some(devices_in(&env::var(DEVICES).ok()?)),
    }
}

/// Like CUDA, it stops at a negative number.
pub(super) fn devices_in(list: &str) -> Vec<String> {
    let devices = list.split(',').map(str::trim).take_while(|device| !device.is_empty() && !device.starts_with('-'));
    devices.map(str::to_owned).collect()
}

/// Checks that a worker does not claim more GPUs than it may use.
///
/// # Errors
/// One sentence, if `CUDA_VISIBLE_DEVICES` names fewer.
pub fn check_devices(stock: &Stock) -> Result<(), String> {
    let claimed = stock.named.all().iter().find(|(name, _)| name.as_str() == GPU).map(|(_, count)| count.unwrap_or(1));
    match claimed.zip(visible_devices().map(|devices| devices.len())) {
        Some((claimed, visible)) if claimed as usize > visible => {
            Err(format!("{claimed} of `{GPU}` are more than the {visible} devices that {DEVICES} names"))
        }
        _ => Ok(()),
    }
}

/// Which ones a run has got of each counted name. GPUs are called as in the environment of this process.
fn units(allotment: &Allotment) -> impl Iterator<Item = (&ServiceName, Vec<String>)> {
    allotment.units.iter().map(|(name, units)| {
        let devices = if name.as_str() == GPU { visible_devices().unwrap_or_default() } else { Vec::new() };
        let called = |unit: &u32| devices.get(*unit as usize).cloned().unwrap_or_else(|| unit.to_string());
        (name, units.iter().map(called).collect())
    })
}

/// The environment variables for the command of a job or of an instance.
pub fn variables(allotment: Option<&Allotment>) -> Vec<(String, String)> {
    let mut variables = vec![("JOB_SLOTS".to_owned(), allotment.map_or(1, |it| it.needs.slots()).to_string())];
    if crate::Allocation::current().is_some() {
        variables.push(("SLURM_CPUS_PER_TASK".to_owned(), variables[0].1.clone()));
    }
    let Some(allotment) = allotment else { return variables };
    variables.extend(allotment.needs.memory().map(|bytes| ("JOB_MEMORY".to_owned(), bytes.to_string())));
    for (name, units) in units(allotment) {
        variables.push((format!("NEEDS_{}", name.as_str().to_ascii_uppercase().replace('-', "_")), units.join(",")));
        variables.extend((name.as_str() == GPU).then(|| (DEVICES.to_owned(), units.join(","))));
    }
    variables
}

/// The GPUs of a run that needs any, as CUDA calls them. The inner `None` stands for all of the machine, which a run gets
/// from a worker that neither counts them nor is limited to some.
pub(super) fn gpus(allotment: &Allotment) -> Option<Option<Vec<String>>> {
    let counted = units(allotment).find(|(name, units)| name.as_str() == GPU && !units.is_empty());
    let is_needed = allotment.needs.named().iter().any(|(name, _)| name.as_str() == GPU);
    is_needed.then(|| counted.map(|(_, units)| units).or_else(visible_devices))
}

/// The fields for the request to a program, each after a comma.
pub(super) fn fields(allotment: &Allotment) -> String {
    let memory = allotment.needs.memory().map(|bytes| format!(",\"MEMORY\":{bytes}")).unwrap_or_default();
    let named: Map<String, Value> = units(allotment).map(|(name, units)| (name.to_string(), units.into())).collect();
    format!(",\"SLOTS\":{}{memory},\"NEEDS\":{}", allotment.needs.slots(), Value::Object(named))
}
