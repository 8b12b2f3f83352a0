//! Finds the device files of the GPUs that a confined command has got. It can open no others.
//!
//! The number of a file is not CUDA's index. CUDA counts the GPUs that it can open, which under Slurm or in a container
//! are only some, and a GPU may also be named by its UUID.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use mutirao_sorted::Order;

/// What the drivers need beside the file of a GPU.
const COMMON: [&str; 6] = ["nvidiactl", "nvidia-uvm", "nvidia-uvm-tools", "nvidia-caps", "kfd", "dxg"];

/// What a command gets.
#[derive(Debug)]
pub(super) struct Devices {
    pub(super) files: Vec<PathBuf>,
    /// What `CUDA_VISIBLE_DEVICES` must be if only these can be opened. `None`: it stays as it is.
    pub(super) visible: Option<String>,
}

/// The devices in `dir` for these entries of `CUDA_VISIBLE_DEVICES`, or all for `None`. NVIDIA's driver describes its GPUs
/// in `driver`. Fails if it is not certain which one an entry means.
pub(super) fn find(wanted: Option<&[String]>, dir: &Path, driver: &Path) -> io::Result<Devices> {
    let mut present = numbered(dir, "nvidia");
    if present.is_empty() {
        present = numbered(&dir.join("dri"), "renderD");
    }
    let mut files = Vec::from(COMMON.map(|name| dir.join(name)));
    // Without a file for each GPU, as under WSL, the command has what an unconfined one has.
    let (Some(wanted), false) = (wanted, present.is_empty()) else {
        files.extend(present.into_iter().map(|(_, file)| file));
        return Ok(Devices { files, visible: None });
    };
    let described = descriptions(driver);
    present.retain(|(_, file)| File::open(file).is_ok());
    present.order_by_key(|(minor, _)| (described.iter().position(|(known, _)| known == minor), *minor));
    let mut chosen = Vec::new();
    for name in wanted {
        let by_uuid = || match described.iter().find(|(_, uuid)| uuid.starts_with(name)) {
            Some((minor, _)) => present.iter().position(|(known, _)| known == minor),
            None => (present.len() == 1 && (described.is_empty() || name.starts_with("MIG-"))).then_some(0),
        };
        let index = name.parse().ok().or_else(by_uuid).filter(|index| *index < present.len());
        chosen.push(index.ok_or_else(|| io::Error::other(format!("the device file of its GPU {name} is not known")))?);
    }
    files.extend(chosen.iter().map(|index| present[*index].1.clone()));
    let renumbered = |(name, index): (&String, &usize)| match name.parse::<usize>() {
        Ok(_) => chosen.iter().filter(|other| *other < index).count().to_string(),
        Err(_) => name.clone(),
    };
    Ok(Devices { files, visible: Some(Vec::from_iter(wanted.iter().zip(&chosen).map(renumbered)).join(",")) })
}

/// The files whose names are this prefix and a number.
fn numbered(dir: &Path, prefix: &str) -> Vec<(u32, PathBuf)> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| Some((entry.file_name().to_str()?.strip_prefix(prefix)?.parse().ok()?, entry.path())))
        .collect()
}

/// The number of the file and the UUID of each GPU, in the order of the bus.
fn descriptions(driver: &Path) -> Vec<(u32, String)> {
    let mut buses = Vec::from_iter(fs::read_dir(driver).into_iter().flatten().flatten().map(|entry| entry.path()));
    buses.order();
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
    fn a_gpu_is_found_by_its_place_among_the_usable_ones_or_by_its_uuid_and_never_guessed() {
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
            let Devices { files, visible } = find(Some(&wanted), dir.path(), &driver).ok()?;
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
