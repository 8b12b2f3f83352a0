//! Collects host statistics for supervisor reports. Some calls may block, for example on a network disk, but no other
//! thread waits for them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mutirao_wire::MachineReport;
use sysinfo::{CpuRefreshKind, DiskRefreshKind, Disks, MemoryRefreshKind, RefreshKind, System};

/// Collects host statistics, and caches those that never change.
pub(super) struct HostStatsCollector {
    /// This is `None` if `sysinfo` does not support the operating system. Memory is then reported as 0.
    system: Option<System>,
    hostname: String,
    logical_cores: u64,
    physical_cores: u64,
    directory: PathBuf,
}

impl HostStatsCollector {
    /// `directory` selects the disk to measure.
    pub(super) fn new(directory: PathBuf) -> HostStatsCollector {
        let system = System::new_with_specifics(RefreshKind::nothing().with_cpu(CpuRefreshKind::nothing())).ok();
        let count = |cores: usize| u64::try_from(cores).unwrap_or(u64::MAX);
        let logical_cores = system.as_ref().map_or(1, |system| count(system.cpus().len()).max(1));
        HostStatsCollector {
            hostname: System::host_name().unwrap_or_default(),
            logical_cores,
            physical_cores: System::physical_core_count().map_or(logical_cores, count),
            // Canonicalise the path so that it can be compared with mount points.
            directory: directory.canonicalize().unwrap_or(directory),
            system,
        }
    }

    pub(super) fn measure(&mut self) -> MachineReport {
        let (memory_total, memory_available) = self.system.as_mut().map_or((0, 0), |system| {
            system.refresh_memory_specifics(MemoryRefreshKind::nothing().with_ram());
            (system.total_memory(), system.available_memory())
        });
        let load = System::load_average().unwrap_or_default();
        let (disk_total, disk_free) = disk_space(&self.directory).unwrap_or_default();
        MachineReport {
            hostname: self.hostname.clone(),
            uptime: Duration::from_secs(System::uptime().unwrap_or(0)),
            load_1m: thousandths(load.one),
            load_5m: thousandths(load.five),
            logical_cores: self.logical_cores,
            physical_cores: self.physical_cores,
            memory_total,
            memory_available,
            disk_total,
            disk_free,
        }
    }
}

/// Total and free bytes of the disk that holds this directory.
fn disk_space(directory: &Path) -> Option<(u64, u64)> {
    // Select the disk first and measure only that one, because others may not respond, such as network disks.
    let mut disks = Disks::new_with_refreshed_list_specifics(DiskRefreshKind::nothing()).ok()?;
    let candidates = disks.iter_mut().filter(|disk| directory.starts_with(disk.mount_point()));
    // Choose the longest matching mount point. In a tie, the last mount shadows the others.
    let disk = candidates.max_by_key(|disk| disk.mount_point().components().count())?;
    disk.refresh_specifics(DiskRefreshKind::nothing().with_storage());
    Some((disk.total_space(), disk.available_space()))
}

fn thousandths(load: f64) -> u64 {
    (load * 1000.0).round() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_stats_are_plausible() {
        let directory = tempfile::tempdir().unwrap();
        let mut computer = HostStatsCollector::new(directory.path().to_owned());
        let measured = computer.measure();
        assert!(measured.uptime > Duration::ZERO && !measured.hostname.is_empty(), "{measured:?}");
        assert!(measured.logical_cores >= measured.physical_cores.min(1), "{measured:?}");
        assert!(measured.memory_total > measured.memory_available && measured.memory_available > 0, "{measured:?}");
        // In a container the file system may be missing in the list of disks. Then nothing is reported; otherwise the
        // values must be plausible.
        assert!(measured.disk_total >= measured.disk_free, "{measured:?}");
        assert_eq!(thousandths(1.2345), 1235);
        assert_eq!(thousandths(f64::NAN), 0);
    }

    #[test]
    #[ignore = "needs a root directory on a disk, which some containers lack: .ci/run runtime"]
    fn the_disk_is_that_of_the_directory() {
        let (total, free) = disk_space(Path::new("/")).expect("the root directory is on a listed disk");
        assert!(total > 0 && free <= total, "{free} of {total}");
        assert_eq!(disk_space(Path::new("relative")), None);
    }
}
