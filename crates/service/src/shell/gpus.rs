//! Finds the device files of the GPUs granted to a sandboxed command, which can open no others.
//!
//! A device file's number is not its CUDA index. CUDA numbers only the GPUs that it can open, which may be a subset
//! under Slurm or in a container. A GPU may also be identified by its UUID.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// The device files that drivers need in addition to each GPU's own.
const COMMON: [&str; 6] = ["nvidiactl", "nvidia-uvm", "nvidia-uvm-tools", "nvidia-caps", "kfd", "dxg"];

/// The GPU device files that a command may open.
#[derive(Debug)]
pub(super) struct GpuDevices {
    pub(super) files: Vec<PathBuf>,
    /// The value of `CUDA_VISIBLE_DEVICES` that matches these files, or `None` to leave it unchanged.
    pub(super) visible: Option<String>,
}

/// Finds the device files in `dir` for these `CUDA_VISIBLE_DEVICES` entries, or all of them for `None`. `driver` is the
/// directory in which NVIDIA's driver describes its GPUs. Fails if an entry cannot be matched with certainty.
pub(super) fn find(wanted: Option<&[String]>, dir: &Path, driver: &Path) -> io::Result<GpuDevices> {
    let mut present = numbered_files(dir, "nvidia");
    if present.is_empty() {
        present = numbered_files(&dir.join("dri"), "renderD");
    }
    let mut files = Vec::from(COMMON.map(|name| dir.join(name)));
    // Without a device file per GPU, as under WSL, the command gets the same access as outside the sandbox.
    let (Some(wanted), false) = (wanted, present.is_empty()) else {
        files.extend(present.into_iter().map(|(_, file)| file));
        return Ok(GpuDevices { files, visible: None });
    };
    let described = read_gpu_info(driver);
    present.retain(|(_, file)| File::open(file).is_ok());
    present.sort_by_key(|(minor, _)| (described.iter().position(|(known, _)| known == minor), *minor));
    let mut chosen = Vec::new();
    for name in wanted {
        let by_uuid = || match described.iter().find(|(_, uuid)| uuid.starts_with(name)) {
            Some((minor, _)) => present.iter().position(|(known, _)| known == minor),
            None => (present.len() == 1 && (described.is_empty() || name.starts_with("MIG-"))).then_some(0),
        };
        let index = name.parse().ok().or_else(by_uuid).filter(|index| *index < present.len());
        chosen.push(index.ok_or_else(|| io::Error::other(format!("cannot find the device file of GPU {name}")))?);
    }
    files.extend(chosen.iter().map(|index| present[*index].1.clone()));
    let renumbered = |(name, index): (&String, &usize)| match name.parse::<usize>() {
        Ok(_) => chosen.iter().filter(|other| *other < index).count().to_string(),
        Err(_) => name.clone(),
    };
    Ok(GpuDevices { files, visible: Some(Vec::from_iter(wanted.iter().zip(&chosen).map(renumbered)).join(",")) })
}

/// The files whose names are this prefix and a number.
fn numbered_files(dir: &Path, prefix: &str) -> Vec<(u32, PathBuf)> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| Some((entry.file_name().to_str()?.strip_prefix(prefix)?.parse().ok()?, entry.path())))
        .collect()
}

/// The minor device number and UUID of each GPU, in bus order.
fn read_gpu_info(driver: &Path) -> Vec<(u32, String)> {
    let mut buses = Vec::from_iter(fs::read_dir(driver).into_iter().flatten().flatten().map(|entry| entry.path()));
    buses.sort();
    let describe = |bus: PathBuf| {
        let text = fs::read_to_string(bus.join("information")).ok()?;
        let field = |name| text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        Some((field("Device Minor:")?.parse().ok()?, field("GPU UUID:")?.to_owned()))
    };
    buses.into_iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_is_found_by_its_index_among_usable_ones_or_by_uuid_and_never_guessed() {
        let dir = tempfile::tempdir().unwrap();
        let driver = dir.path().join("gpus");
        for (bus, minor) in [("01", 0), ("02", 3), ("03", 2)] {
            fs::create_dir_all(driver.join(bus)).unwrap();
            let text = format!("GPU UUID: \t GPU-{minor}abc\nDevice Minor: \t {minor}\n");
            fs::write(driver.join(bus).join("information"), text).unwrap();
        }
        for file in ["nvidia2", "nvidia3"] {
            fs::write(dir.path().join(file), "").unwrap();
        }
        let got = |names: &str| {
            let wanted = Vec::from_iter(names.split(',').map(str::to_owned));
            let GpuDevices { files, visible } = find(Some(&wanted), dir.path(), &driver).ok()?;
            let files = files[COMMON.len()..].iter().map(|file| file.file_name().unwrap().to_str().unwrap());
            Some(format!("{} as {}", Vec::from_iter(files).join(","), visible?))
        };
        assert_eq!(got("0").unwrap(), "nvidia3 as 0");
        assert_eq!(got("1").unwrap(), "nvidia2 as 0");
        assert_eq!(got("1,0").unwrap(), "nvidia2,nvidia3 as 1,0");
        assert_eq!(got("GPU-2a").unwrap(), "nvidia2 as GPU-2a");
        assert_eq!(["2", "GPU-0abc", "GPU-9", "MIG-1"].map(got), [None, None, None, None]);
    }
}
