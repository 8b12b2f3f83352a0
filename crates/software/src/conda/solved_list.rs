//! The solved package list of a conda environment: the packages, their installation order, and the capabilities that a
//! worker needs for them. This module does no I/O.

use std::env::consts::{ARCH, OS};
use std::io;

use mutirao_client::files::bundle::parse_archive_name;
use mutirao_wire::conda::GLIBC;
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};

use super::environment_file::package_name;
use super::wheels::PipResolution;
use crate::installed::InstalledState;

/// micromamba itself needs glibc 2.17.
const OLDEST_GLIBC: u32 = 17;

/// The result of solving an environment, with everything needed to rebuild the same bundle.
#[derive(Default, Deserialize, Serialize)]
pub(crate) struct SolvedList {
    /// The id of the bundle.
    pub(crate) id: String,
    #[serde(deserialize_with = "without_ignored_names")]
    pub(crate) needs: Vec<String>,
    /// The packages, in installation order.
    pub(crate) packages: Vec<Package>,
    pub(crate) pip: PipResolution,
    /// Set if the bundle was collected from an installed environment, instead of being solved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) installed: Option<InstalledState>,
}

fn without_ignored_names<'de, D: serde::Deserializer<'de>>(stored: D) -> Result<Vec<String>, D::Error> {
    let mut names = Vec::<String>::deserialize(stored)?;
    names.retain(|name| !mutirao_wire::needs::is_ignored_name(name));
    Ok(names)
}

/// A package, as micromamba describes it. Fields that are not known yet are empty.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Package {
    pub(crate) name: String,
    pub(crate) version: String,
    pub(crate) build: String,
    #[serde(rename = "fn")]
    pub(crate) file: String,
    pub(crate) url: String,
    pub(crate) sha256: String,
    pub(crate) md5: String,
    pub(crate) size: u64,
    pub(crate) subdir: String,
    pub(crate) depends: Vec<String>,
}

impl Package {
    /// Reads a line of an explicit list.
    pub(crate) fn parse_line(line: &str) -> io::Result<Package> {
        let (url, hash) = line.split_once('#').unwrap_or((line, ""));
        let file = percent_decode_str(url.rsplit(['/', '\\']).next().unwrap_or(url)).decode_utf8_lossy().into_owned();
        let wrong = || {
            io::Error::other(format!("{file:?} is not a conda package; expected NAME-VERSION-BUILD.conda or .tar.bz2"))
        };
        let [name, version, build] = parse_archive_name(&file).ok_or_else(wrong)?.map(str::to_owned);
        let mut package = Package { name, version, build, file, url: url.to_owned(), ..Package::default() };
        let hash = hash.rsplit(':').next().unwrap_or(hash).to_lowercase();
        match hash.len() {
            0 | 64 => package.sha256 = hash,
            32 => package.md5 = hash,
            _ => return Err(io::Error::other(format!("the hash of {} is neither MD5 nor SHA-256", package.file))),
        }
        Ok(package)
    }

    /// The package's line in an explicit list. It has only the MD5: this crate checks SHA-256 itself, because not every
    /// micromamba does.
    pub(crate) fn line(&self) -> String {
        if self.md5.is_empty() { self.url.clone() } else { format!("{}#{}", self.url, self.md5) }
    }
}

impl SolvedList {
    /// Fails if the packages are for another platform than this machine, whose micromamba will install them, or if they
    /// lack the required Python version.
    pub(crate) fn check(&self, python: Option<&str>) -> io::Result<()> {
        let here = subdir();
        for Package { file, subdir, .. } in &self.packages {
            if !["", "noarch", &here].contains(&subdir.as_str()) {
                return Err(io::Error::other(format!("{file} is for {subdir}; expected {here}, like this machine")));
            }
            if parse_archive_name(file).is_none() {
                return Err(io::Error::other(format!("{file:?} is not the name of an archive")));
            }
        }
        let Some(wanted) = python else { return Ok(()) };
        match self.packages.iter().find(|package| package.name == "python") {
            Some(found) if format!("{}.", found.version).starts_with(&format!("{wanted}.")) => Ok(()),
            Some(found) => {
                Err(io::Error::other(format!("the environment has Python {}; expected {wanted}", found.version)))
            }
            None => Err(io::Error::other(format!("the environment has no Python; expected Python {wanted}"))),
        }
    }
}

/// Conda's name for this platform, such as `linux-64`.
fn subdir() -> String {
    let system = match OS {
        "macos" => "osx",
        "windows" => "win",
        other => other,
    };
    let processor = match ARCH {
        "x86_64" => "64",
        "aarch64" if OS != "linux" => "arm64",
        "powerpc64" => "ppc64le",
        other => other,
    };
    format!("{system}-{processor}")
}

/// Sorts each package after its dependencies, because its scripts may use them.
pub(crate) fn in_install_order(mut packages: Vec<Package>) -> Vec<Package> {
    fn place(package: Package, rest: &mut Vec<Package>, placed: &mut Vec<Package>) {
        // Break the cycle: the solver makes Python depend on pip, which cannot be installed first.
        for needed in package.depends.iter().map(|spec| package_name(spec)) {
            if (package.name != "python" || needed != "pip")
                && let Some(index) = rest.iter().position(|other| package_name(&other.name) == needed)
            {
                place(rest.remove(index), rest, placed);
            }
        }
        placed.push(package);
    }
    packages.sort_by(|one, other| other.name.cmp(&one.name));
    let mut placed = Vec::new();
    while let Some(package) = packages.pop() {
        place(package, &mut packages, &mut placed);
    }
    placed
}

/// The named resources that a worker needs for these packages, and for the wheels among `files`. `own_glibc` is this
/// machine's glibc minor version.
pub(crate) fn needs(packages: &[Package], files: &[String], own_glibc: Option<u32>) -> Vec<String> {
    let mut names = vec![format!("{OS}-{ARCH}")];
    if OS == "linux" {
        let specs = packages.iter().flat_map(|package| &package.depends).filter_map(|spec| min_glibc(spec));
        let wheels = files.iter().filter_map(|file| {
            let tags = file.strip_suffix(".whl")?.rsplit('-').next()?;
            tags.split('.').map(|tag| glibc_of_tag(tag, own_glibc).unwrap_or(OLDEST_GLIBC)).min()
        });
        names.push(format!("{GLIBC}{}", specs.chain(wheels).fold(OLDEST_GLIBC, u32::max)));
    }
    names
}

/// The lowest minor version that a spec such as `__glibc >=2.28,<3` allows.
pub(crate) fn min_glibc(spec: &str) -> Option<u32> {
    let bounds = spec.strip_prefix("__glibc")?.split(',');
    bounds.filter_map(|bound| first_number(bound.trim_start_matches([' ', '>', '=', '~']).strip_prefix("2.")?)).max()
}

fn glibc_of_tag(tag: &str, own_glibc: Option<u32>) -> Option<u32> {
    // A plain `linux_` wheel states no glibc version, and was usually compiled on this machine.
    if tag.starts_with("linux_") { own_glibc } else { first_number(tag.strip_prefix("manylinux_2_")?) }
}

fn first_number(text: &str) -> Option<u32> {
    text.split(|letter: char| !letter.is_ascii_digit()).next()?.parse().ok()
}
