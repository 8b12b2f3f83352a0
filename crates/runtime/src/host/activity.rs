//! Measures activity that affects the machine's owner: the CPU time of guests and other programs, and the battery
//! state. These functions may block, so do not call them on the event loop.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use mutirao_wire::usage::ResourceUsage;
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System};

/// The length of a clock tick, the unit of CPU times in `/proc`.
pub(super) const TICK_MS: u64 = 10;

/// The longest chain of parents to follow. Reused process ids could form a cycle.
const MAX_DEPTH: usize = 64;

struct ProcessCpu {
    name: String,
    parent: u32,
    /// The CPU time. On Linux, it includes reaped children, so that short commands count too.
    cpu: Duration,
}

fn linux_process_stats(id: u32) -> Option<ProcessCpu> {
    let stat = String::from_utf8_lossy(&fs::read(format!("/proc/{id}/stat")).ok()?).into_owned();
    let (name, rest) = stat.split_once('(')?.1.rsplit_once(") ")?;
    let numbers = || rest.split(' ').map(|field| field.parse::<u64>().unwrap_or(0));
    let cpu = Duration::from_millis(numbers().skip(11).take(4).sum::<u64>() * TICK_MS);
    Some(ProcessCpu { name: name.to_owned(), parent: numbers().nth(1)?.try_into().ok()?, cpu })
}

/// The CPU time of these processes and of their reaped children.
pub(super) fn total_cpu_time(ids: &[i32]) -> Duration {
    ids.iter().filter_map(|id| Some(linux_process_stats(id.cast_unsigned())?.cpu)).sum()
}

/// Reads `file` from the `/proc` directory of each thread of a process.
fn read_thread_files(id: i32, file: &str) -> impl Iterator<Item = String> {
    let threads = fs::read_dir(format!("/proc/{id}/task")).into_iter().flatten().flatten();
    threads.filter_map(move |thread| fs::read_to_string(thread.path().join(file)).ok())
}

/// The number of running or runnable threads in these processes.
pub(super) fn runnable_threads(ids: &[i32]) -> usize {
    let stats = ids.iter().flat_map(|id| read_thread_files(*id, "stat"));
    stats.filter(|stat| stat.rsplit_once(") ").is_some_and(|(_, state)| state.starts_with('R'))).count()
}

/// The ids of this process and its descendants.
pub(super) fn own_process_tree() -> Vec<i32> {
    let children = |parents: &Vec<i32>| {
        let lists: String = parents.iter().flat_map(|id| read_thread_files(*id, "children")).collect();
        (!lists.is_empty()).then(|| lists.split(' ').filter_map(|id| id.parse().ok()).collect())
    };
    std::iter::successors(Some(vec![std::process::id().cast_signed()]), children).take(MAX_DEPTH).flatten().collect()
}

/// The CPU time of these processes so far, and their current memory. `None` if there are none, or outside Linux.
pub(super) fn resource_usage(ids: &[i32]) -> Option<ResourceUsage> {
    let kibibytes = |id: &i32| {
        // Prefer `smaps_rollup`, which counts shared pages only once but is not readable for every process.
        [("smaps_rollup", "\nPss:"), ("status", "\nVmRSS:")].into_iter().find_map(|(file, key)| {
            let text = fs::read_to_string(format!("/proc/{id}/{file}")).ok()?;
            text.split_once(key)?.1.split_whitespace().next()?.parse::<u64>().ok()
        })
    };
    let times = ids.iter().filter_map(|id| Some(linux_process_stats(id.cast_unsigned())?.cpu));
    let cpu = times.reduce(Duration::saturating_add)?;
    Some(ResourceUsage { cpu, peak_memory: ids.iter().filter_map(kibibytes).sum::<u64>() << 10 })
}

/// Measures the CPU load of all processes except this machine's nodes and their jobs.
#[derive(Default)]
pub(super) struct ExternalLoadMeter {
    /// The first sample creates this handle, because creating it can fail and `default` cannot.
    system: Option<System>,
    /// The time of the last sample, and the CPU time that the nodes and their jobs had then.
    last: Option<(Instant, Duration)>,
}

impl ExternalLoadMeter {
    /// How many cores other programs have used since the last call. `None` at the first call.
    pub(super) fn used_cores(&mut self) -> Option<f32> {
        let system = match &mut self.system {
            Some(system) => system,
            none => none.insert(System::new().ok()?),
        };
        system.refresh_cpu_usage();
        let now = Instant::now();
        let own = node_cpu_time(&Self::processes(system), std::process::id());
        let (then, own_before) = self.last.replace((now, own))?;
        let all = system.global_cpu_usage() / 100.0 * system.cpus().len() as f32;
        Some(all - own.saturating_sub(own_before).div_duration_f32(now - then))
    }

    fn processes(system: &mut System) -> BTreeMap<u32, ProcessCpu> {
        if cfg!(target_os = "linux") {
            let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
            let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
            return ids.filter_map(|id| Some((id, linux_process_stats(id)?))).collect();
        }
        system.refresh_processes_specifics(ProcessesToUpdate::All, true, ProcessRefreshKind::nothing().with_cpu());
        let process = |it: &sysinfo::Process| ProcessCpu {
            name: it.name().to_string_lossy().into_owned(),
            parent: it.parent().map_or(0, sysinfo::Pid::as_u32),
            cpu: Duration::from_millis(it.accumulated_cpu_time()),
        };
        system.processes().iter().map(|(id, it)| (id.as_u32(), process(it))).collect()
    }
}

/// The CPU time of the process `own`, of other nodes, and of all their descendants.
fn node_cpu_time(all: &BTreeMap<u32, ProcessCpu>, own: u32) -> Duration {
    let belongs_to_node = |id: u32| {
        let mut ancestors = std::iter::successors(Some(id), |id| Some(all.get(id)?.parent)).take(MAX_DEPTH);
        ancestors.any(|id| id == own || all.get(&id).is_some_and(|it| it.name.trim_end_matches(".exe") == "mutirao"))
    };
    all.iter().filter(|(id, _)| belongs_to_node(**id)).map(|(_, process)| process.cpu).sum()
}

/// Whether the machine runs on its battery. False if the system does not report it.
pub(super) fn is_on_battery() -> bool {
    let output_contains = |program: &str, arguments: [&str; 2], text: &str| {
        Command::new(program)
            .args(arguments)
            .output()
            .is_ok_and(|it| String::from_utf8_lossy(&it.stdout).contains(text))
    };
    match std::env::consts::OS {
        "macos" => output_contains("pmset", ["-g", "batt"], "'Battery Power'"),
        "windows" => {
            output_contains("powershell", ["-NoProfile", "1 -in (Get-CimInstance Win32_Battery).BatteryStatus"], "True")
        }
        _ => is_discharging(Path::new("/sys/class/power_supply")),
    }
}

fn is_discharging(supplies: &Path) -> bool {
    fs::read_dir(supplies).into_iter().flatten().flatten().any(|supply| {
        let has_value = |file, word| fs::read_to_string(supply.path().join(file)).is_ok_and(|text| text.trim() == word);
        // Ignore the batteries of peripherals such as mice.
        has_value("status", "Discharging") && !has_value("scope", "Device")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_of_any_worker_do_not_count_as_external_load() {
        let table = [(1, 0, "init"), (2, 1, "own"), (4, 2, "sh"), (8, 4, "cc"), (16, 1, "mutirao"), (32, 16, "cc")];
        let all = table.into_iter().chain([(64, 1, "cc"), (128, 128, "circle")]).map(|(id, parent, name)| {
            (id, ProcessCpu { name: name.to_owned(), parent, cpu: Duration::from_secs(u64::from(id)) })
        });
        assert_eq!(node_cpu_time(&all.collect(), 2).as_secs(), 2 + 4 + 8 + 16 + 32);
    }

    #[test]
    fn only_a_discharging_battery_of_the_machine_itself_counts() {
        let dir = tempfile::tempdir().unwrap();
        let after = |supply: &str, file: &str, text: &str| {
            fs::create_dir_all(dir.path().join(supply)).unwrap();
            fs::write(dir.path().join(supply).join(file), text).unwrap();
            is_discharging(dir.path())
        };
        assert!(!after("mouse", "scope", "Device\n") && !after("mouse", "status", "Discharging\n"));
        assert!(!after("BAT0", "status", "Charging\n"));
        assert!(after("BAT0", "status", "Discharging\n"));
    }
}
