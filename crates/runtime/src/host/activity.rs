//! Measures what the owner of this machine would notice: the CPU time of other programs, that of guests, and the
//! battery. All of it may block, so none of it belongs on the event loop.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use mutirao_sorted::SortedMap;
use mutirao_wire::usage::Usage;
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System};

/// The unit of the times in `/proc`.
pub(super) const TICK_MS: u64 = 10;

/// A chain of parents is followed this far. Ids that are reused could form a circle.
const MAX_DEPTH: usize = 64;

struct Process {
    name: String,
    parent: u32,
    /// On Linux, this includes the children that it has collected, so that short commands count too.
    cpu: Duration,
}

fn process_of_linux(id: u32) -> Option<Process> {
    let stat = String::from_utf8_lossy(&fs::read(format!("/proc/{id}/stat")).ok()?).into_owned();
    let (name, rest) = stat.split_once('(')?.1.rsplit_once(") ")?;
    let numbers = || rest.split(' ').map(|field| field.parse::<u64>().unwrap_or(0));
    let cpu = Duration::from_millis(numbers().skip(11).take(4).sum::<u64>() * TICK_MS);
    Some(Process { name: name.to_owned(), parent: numbers().nth(1)?.try_into().ok()?, cpu })
}

/// The CPU time of these processes and of the children that they have collected.
pub(super) fn cpu_of(ids: &[i32]) -> Duration {
    ids.iter().filter_map(|id| Some(process_of_linux(id.cast_unsigned())?.cpu)).sum()
}

/// The content of this file for each thread of a process.
fn of_threads(id: i32, file: &str) -> impl Iterator<Item = String> {
    let threads = fs::read_dir(format!("/proc/{id}/task")).into_iter().flatten().flatten();
    threads.filter_map(move |thread| fs::read_to_string(thread.path().join(file)).ok())
}

/// How many threads of these processes run or wait for a core.
pub(super) fn runnable_threads(ids: &[i32]) -> usize {
    let stats = ids.iter().flat_map(|id| of_threads(*id, "stat"));
    stats.filter(|stat| stat.rsplit_once(") ").is_some_and(|(_, state)| state.starts_with('R'))).count()
}

/// This process and its descendants.
pub(super) fn own_family() -> Vec<i32> {
    let children = |parents: &Vec<i32>| {
        let lists: String = parents.iter().flat_map(|id| of_threads(*id, "children")).collect();
        (!lists.is_empty()).then(|| lists.split(' ').filter_map(|id| id.parse().ok()).collect())
    };
    std::iter::successors(Some(vec![std::process::id().cast_signed()]), children).take(MAX_DEPTH).flatten().collect()
}

/// What these processes have used so far, with their present memory. `None` if there are none, or without Linux.
pub(super) fn usage_of(ids: &[i32]) -> Option<Usage> {
    let kibibytes = |id: &i32| {
        // Shared pages count once in the first file, which not every process lets others read.
        [("smaps_rollup", "\nPss:"), ("status", "\nVmRSS:")].into_iter().find_map(|(file, key)| {
            let text = fs::read_to_string(format!("/proc/{id}/{file}")).ok()?;
            text.split_once(key)?.1.split_whitespace().next()?.parse::<u64>().ok()
        })
    };
    let times = ids.iter().filter_map(|id| Some(process_of_linux(id.cast_unsigned())?.cpu));
    let cpu = times.reduce(Duration::saturating_add)?;
    Some(Usage { cpu, peak_memory: ids.iter().filter_map(kibibytes).sum::<u64>() << 10 })
}

/// Measures the load of everything but the nodes of this machine and their jobs.
#[derive(Default)]
pub(super) struct OtherPrograms {
    system: System,
    /// The time of the last look, and the CPU time that the nodes and their jobs had then.
    last: Option<(Instant, Duration)>,
}

impl OtherPrograms {
    /// How many cores they have used since the last call. `None` at the first.
    pub(super) fn cores(&mut self) -> Option<f32> {
        self.system.refresh_cpu_usage();
        let now = Instant::now();
        let own = cpu_of_nodes(&self.processes(), std::process::id());
        let (then, own_before) = self.last.replace((now, own))?;
        let all = self.system.global_cpu_usage() / 100.0 * self.system.cpus().len() as f32;
        Some(all - own.saturating_sub(own_before).div_duration_f32(now - then))
    }

    fn processes(&mut self) -> SortedMap<u32, Process> {
        if cfg!(target_os = "linux") {
            let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
            let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
            return ids.filter_map(|id| Some((id, process_of_linux(id)?))).collect();
        }
        self.system.refresh_processes_specifics(ProcessesToUpdate::All, true, ProcessRefreshKind::nothing().with_cpu());
        let process = |it: &sysinfo::Process| Process {
            name: it.name().to_string_lossy().into_owned(),
            parent: it.parent().map_or(0, sysinfo::Pid::as_u32),
            cpu: Duration::from_millis(it.accumulated_cpu_time()),
        };
        self.system.processes().iter().map(|(id, it)| (id.as_u32(), process(it))).collect()
    }
}

/// The CPU time of the process `own`, of other nodes, and of all their descendants.
fn cpu_of_nodes(all: &SortedMap<u32, Process>, own: u32) -> Duration {
    let is_ours = |id: u32| {
        let mut line = std::iter::successors(Some(id), |id| Some(all.get(id)?.parent)).take(MAX_DEPTH);
        line.any(|id| id == own || all.get(&id).is_some_and(|it| it.name.trim_end_matches(".exe") == "mutirao"))
    };
    all.iter().filter(|(id, _)| is_ours(**id)).map(|(_, process)| process.cpu).sum()
}

/// Whether the machine runs on its battery. False if the system does not tell.
pub(super) fn is_on_battery() -> bool {
    let prints = |program: &str, arguments: [&str; 2], text: &str| {
        Command::new(program)
            .args(arguments)
            .output()
            .is_ok_and(|it| String::from_utf8_lossy(&it.stdout).contains(text))
    };
    match std::env::consts::OS {
        "macos" => prints("pmset", ["-g", "batt"], "'Battery Power'"),
        "windows" => {
            prints("powershell", ["-NoProfile", "1 -in (Get-CimInstance Win32_Battery).BatteryStatus"], "True")
        }
        _ => discharges(Path::new("/sys/class/power_supply")),
    }
}

fn discharges(supplies: &Path) -> bool {
    fs::read_dir(supplies).into_iter().flatten().flatten().any(|supply| {
        let says = |file, word| fs::read_to_string(supply.path().join(file)).is_ok_and(|text| text.trim() == word);
        // A mouse has a battery too.
        says("status", "Discharging") && !says("scope", "Device")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_jobs_of_this_worker_and_of_another_are_no_other_programs() {
        let table = [(1, 0, "init"), (2, 1, "own"), (4, 2, "sh"), (8, 4, "cc"), (16, 1, "mutirao"), (32, 16, "cc")];
        let all = table.into_iter().chain([(64, 1, "cc"), (128, 128, "circle")]).map(|(id, parent, name)| {
            (id, Process { name: name.to_owned(), parent, cpu: Duration::from_secs(u64::from(id)) })
        });
        assert_eq!(cpu_of_nodes(&all.collect(), 2).as_secs(), 2 + 4 + 8 + 16 + 32);
    }

    #[test]
    fn only_a_discharging_battery_of_the_machine_itself_counts() {
        let dir = tempfile::tempdir().unwrap();
        let after = |supply: &str, file: &str, text: &str| {
            fs::create_dir_all(dir.path().join(supply)).unwrap();
            fs::write(dir.path().join(supply).join(file), text).unwrap();
            discharges(dir.path())
        };
        assert!(!after("mouse", "scope", "Device\n") && !after("mouse", "status", "Discharging\n"));
        assert!(!after("BAT0", "status", "Charging\n"));
        assert!(after("BAT0", "status", "Discharging\n"));
    }
}
