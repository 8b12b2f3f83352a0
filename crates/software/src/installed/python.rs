//! Collects the Python side of an installed environment: wheels of its packages, and the interpreter of a venv.
//!
//! The files of the wheels are chosen by the same modules that serve `packages=` in the Python package, which this
//! program embeds.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use mutirao_client::files::bundle::WHEELS;
use mutirao_files::scan::{Privacy, Withheld};
use mutirao_wire::conda::PYTHON_VERSION_FILE;
use serde::Deserialize;
use serde_json::json;

use super::archives::write_tar;
use super::sources::SourceRoot;
use super::wheels::{WheelEntries, pack_all};
use super::{InstalledEnvironment, names_in};
use crate::SoftwareReporter;
use crate::cache::cache_directory;

const COLLECTOR: [(&str, &str); 4] = [
    ("_errors.py", include_str!("../../../../python/mutirao/_errors.py")),
    ("_software/_installed.py", include_str!("../../../../python/mutirao/_software/_installed.py")),
    ("_software/_platforms.py", include_str!("../../../../python/mutirao/_software/_platforms.py")),
    ("_software/_snapshot.py", include_str!("../../../../python/mutirao/_software/_snapshot.py")),
];

/// The oldest minor version of Python 3 that can run the collector, and that workers advertise.
const OLDEST_MINOR: u32 = 9;

/// What the build settings of uv's Pythons contain. They come from python-build-standalone, and run from any directory.
const STANDALONE_MARKS: [&str; 2] = ["PYTHON_BUILD_STANDALONE", "/tools/deps/"];

/// The interpreter with which a venv was created.
#[derive(Debug, PartialEq)]
pub(super) enum BasePython {
    /// It belongs to the conda environment with this prefix, and is sent as packages.
    Conda(PathBuf),
    /// It is sent as an archive of this directory.
    Standalone(PathBuf),
    /// It depends on this machine's libraries, so workers need their own Python of this version.
    System(String),
}

fn is_supported(version: &str) -> bool {
    let minor = version.strip_prefix("3.").and_then(|minor| minor.trim_end_matches('t').parse::<u32>().ok());
    minor.is_some_and(|minor| minor >= OLDEST_MINOR)
}

impl BasePython {
    /// Fails if the venv is broken, has an old Python, or also uses packages outside its directory.
    pub(super) fn of(venv: &InstalledEnvironment) -> io::Result<BasePython> {
        let settings = fs::read_to_string(venv.prefix.join("pyvenv.cfg"))?;
        let setting = |key: &str| {
            settings
                .lines()
                .filter_map(|line| line.split_once('='))
                .find(|(it, _)| it.trim() == key)
                .map(|(_, it)| it.trim())
        };
        if setting("include-system-site-packages").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return Err(io::Error::other(
                "the venv also uses the packages of its base Python, which workers cannot reproduce; create it without \
                 --system-site-packages",
            ));
        }
        let program = venv.prefix.join("bin/python").canonicalize();
        let program =
            program.map_err(|_| io::Error::other("the venv's Python no longer exists; create the venv again"))?;
        let version = venv.python.clone().filter(|version| is_supported(version));
        let version = version.ok_or_else(|| io::Error::other("the venv needs CPython 3.9 or later"))?;
        // A venv that was created with `--copies` names its base only in its settings.
        let bin = if program.starts_with(&venv.prefix) { setting("home").map(Path::new) } else { program.parent() };
        let base = bin.and_then(Path::parent).unwrap_or("/".as_ref());
        let library = base.join(format!("lib/python{version}"));
        let is_standalone = names_in(&library).iter().filter(|name| name.starts_with("_sysconfigdata")).any(|name| {
            fs::read_to_string(library.join(name)).is_ok_and(|text| STANDALONE_MARKS.iter().any(|it| text.contains(it)))
        });
        Ok(if base.join("conda-meta").exists() {
            BasePython::Conda(base.to_owned())
        } else if is_standalone {
            BasePython::Standalone(base.to_owned())
        } else {
            BasePython::System(version)
        })
    }

    /// Adds the interpreter or its version to the bundle in `dir`. Returns the minor version if workers must have it.
    pub(super) fn add_to(&self, dir: &Path) -> io::Result<Option<String>> {
        match self {
            BasePython::Conda(_) => Ok(None),
            BasePython::Standalone(base) => {
                let wanted = |name: &Path| !name.iter().any(|part| part == "__pycache__" || part == "site-packages");
                write_tar(BufWriter::new(File::create(dir.join("python.tar"))?), base, wanted)?.flush().map(|()| None)
            }
            BasePython::System(version) => {
                fs::write(dir.join(PYTHON_VERSION_FILE), version)?;
                Ok(version.strip_prefix("3.").map(str::to_owned))
            }
        }
    }
}

/// The answer of `_snapshot.py`.
#[derive(Default, Deserialize)]
pub(super) struct CollectedWheels {
    wheels: BTreeMap<String, WheelEntries>,
    /// The names of the files that the wheels install in `bin`.
    pub(super) programs: BTreeSet<String>,
    pub(super) roots: Vec<SourceRoot>,
    /// The files that belong to no package, and were left out because they must stay in the lab.
    pub(super) withheld: BTreeSet<String>,
    /// The minor version of this machine's C library.
    pub(super) glibc: Option<u32>,
}

/// Those of the `files` in `site` that must stay in the lab unless a package has installed them.
fn withheld_in<'a>(site: &Path, files: &[&'a PathBuf]) -> Vec<&'a PathBuf> {
    let installed = Privacy::new(site);
    let mut checkouts = BTreeMap::new();
    let is_withheld = |path: &&PathBuf| {
        let Some(top) = path.strip_prefix(site).ok().and_then(|name| name.iter().next()) else { return false };
        let top = site.join(top);
        if !top.is_symlink() {
            // An environment is usually ignored as a whole.
            return installed.reasons(path).first().is_some_and(|reason| *reason <= Withheld::Outside);
        }
        // A link in `site-packages` installs a checkout or a module, which is a project of its own.
        let real = top.canonicalize().unwrap_or_default();
        let (base, name) = match path.strip_prefix(&top) {
            Ok(name) if real.is_dir() => (&*real, name),
            _ => (real.parent().unwrap_or(&real), &*real),
        };
        let checkout = checkouts.entry(base.to_owned()).or_insert_with(|| Privacy::new(base));
        !checkout.reasons_in_package(name).is_empty()
    };
    files.iter().copied().filter(is_withheld).collect()
}

/// Adds wheels with these `files` of site-packages to the bundle in `dir`. Before Python 3.9, they need its pip.
pub(super) fn collect_wheels(
    environment: &InstalledEnvironment,
    files: &[&PathBuf],
    has_pip: bool,
    dir: &Path,
    scratch: &Path,
    reporter: SoftwareReporter,
) -> io::Result<CollectedWheels> {
    let python = match environment.python.as_deref().is_some_and(is_supported) {
        true => environment.prefix.join("bin/python"),
        false if !has_pip => {
            return Err(io::Error::other("with a Python before 3.9, the environment needs conda's pip"));
        }
        false => "python3".into(),
    };
    fs::create_dir_all(scratch.join("collector/_software"))?;
    COLLECTOR.iter().try_for_each(|(name, text)| fs::write(scratch.join("collector").join(name), text))?;
    let sites = environment.sites();
    let withheld = Vec::from_iter(sites.iter().flat_map(|site| withheld_in(site, files)));
    let request = json!({"sites": sites, "files": files, "withheld": withheld,
        "overlays": environment.overlays, "project": environment.project});
    fs::write(scratch.join("request.json"), request.to_string())?;
    // `-S` keeps the environment's `.pth` files from running.
    let start = "import sys; sys.path.insert(0, '.'); from collector._software._snapshot import main; main()";
    let mut command = Command::new(python);
    let answer = reporter
        .run("listing the Python packages", command.args(["-I", "-S", "-B", "-c", start]).current_dir(scratch))?;
    let collected: CollectedWheels = serde_json::from_str(&answer)?;
    let cache = cache_directory()?;
    reporter
        .during("packing the Python packages", &|| None, || pack_all(&collected.wheels, &dir.join(WHEELS), &cache))?;
    Ok(collected)
}
