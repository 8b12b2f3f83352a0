//! Collects an installed venv or conda environment, exactly as it is on disk.
//!
//! ```text
//!   conda_packages  the archives of the packages that conda has installed
//!   python          wheels of everything else in site-packages, and the interpreter if it is relocatable
//!   wheels          packs those wheels, once for all environments
//!   sources         the source files of editable packages
//!   archives        writes reproducible archives
//! ```
//!
//! The bundle is cached until a file of the environment changes. The sources are added to it on each run.

mod archives;
mod conda_packages;
mod python;
pub(crate) mod sources;
mod wheels;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use conda_packages::CondaPackages;
use ignore::WalkBuilder;
use mutirao_client::files::bundle::SoftwareBundle;
use mutirao_os::{FileStamp, current_entry};
use mutirao_wire::batch::digest;
use mutirao_wire::conda::BUNDLE;
use mutirao_wire::setup::PYTHON_PREFIX;
use python::BasePython;
use serde::{Deserialize, Serialize};
use sources::SourceRoot;

use crate::SoftwareReporter;
use crate::cache::{BundleCache, set_fixed_times};
use crate::conda::solved_list::{SolvedList, needs};
use crate::conda::write_variables;
use crate::step::listed;

/// The files that venv, virtualenv and uv put into `bin`, by the start of their names.
const VENV_PROGRAMS: [&str; 6] = ["activate", "Activate", "deactivate", "pydoc", "python", "𝜋thon"];

/// A venv or conda environment on this machine.
#[derive(Default)]
pub(crate) struct InstalledEnvironment {
    pub(crate) prefix: PathBuf,
    /// The user's directory for it, which may be a link. `None` if it exists only to be collected.
    pub(crate) origin: Option<PathBuf>,
    /// Further site-packages directories, whose packages hide its own.
    pub(crate) overlays: Vec<PathBuf>,
    /// The directory of which each job has a copy.
    pub(crate) project: Option<PathBuf>,
    /// The version of its Python, such as `3.12` or `3.14t`.
    python: Option<String>,
    /// The variables that the user's project declares for it.
    pub(crate) variables: BTreeMap<String, String>,
    /// How jobs will differ from the terminal.
    pub(crate) warnings: Vec<String>,
}

/// What is remembered beside the cached bundle of an installed environment.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct InstalledState {
    fingerprint: u64,
    roots: Vec<SourceRoot>,
    warnings: Vec<String>,
}

/// The names in a directory, in order. Empty if it cannot be read.
pub(crate) fn names_in(dir: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// The packages in a site-packages directory, as `NAME==VERSION`.
pub(crate) fn pins_in(site: &Path) -> impl Iterator<Item = String> + use<> {
    names_in(site).into_iter().filter_map(|name| Some(name.strip_suffix(".dist-info")?.replacen('-', "==", 1)))
}

impl InstalledEnvironment {
    /// Fails if the directory is missing, or on Windows, whose environments no worker can install.
    pub(crate) fn at(prefix: &Path) -> io::Result<InstalledEnvironment> {
        if cfg!(windows) {
            return Err(io::Error::other("an installed environment can be sent only from Linux or macOS"));
        }
        let origin = Some(prefix.to_owned());
        let prefix = prefix.canonicalize()?;
        // conda adds the link `python3.1`, and leaves the directories of earlier Pythons behind.
        let is_current = |name: &String| {
            !prefix.join("lib").join(name).is_symlink() && prefix.join("lib").join(name).join("site-packages").exists()
        };
        let mut libraries =
            Vec::from_iter(names_in(&prefix.join("lib")).into_iter().filter(|it| it.starts_with("python")));
        libraries.retain(is_current);
        libraries.sort_by_key(|name| prefix.join("bin").join(name).exists());
        let python = libraries.pop().map(|name| name.trim_start_matches("python").to_owned());
        Ok(InstalledEnvironment { prefix, origin, python, ..InstalledEnvironment::default() })
    }

    /// Fails unless the environment has this minor version of Python.
    pub(crate) fn expect_python(&self, wanted: &str) -> io::Result<()> {
        match self.python.as_deref() {
            Some(version) if version.trim_end_matches('t') == wanted => Ok(()),
            Some(version) => Err(io::Error::other(format!(
                "the environment has Python {version}, but this program has {wanted}; run it in that environment"
            ))),
            None => Err(io::Error::other(format!("the environment has no Python; expected Python {wanted}"))),
        }
    }

    /// The directories into which Python packages are installed. Some systems have a second one in `lib64`.
    pub(crate) fn sites(&self) -> Vec<PathBuf> {
        let site = |lib: &str| {
            self.prefix.join(format!("{lib}/python{}/site-packages", self.python.as_ref()?)).canonicalize().ok()
        };
        let own = BTreeSet::from_iter(["lib", "lib64"].into_iter().filter_map(site));
        self.overlays.iter().cloned().chain(own).collect()
    }

    /// The Python packages, as `NAME==VERSION`.
    pub(crate) fn python_pins(&self) -> impl Iterator<Item = String> + use<> {
        self.sites().into_iter().flat_map(|site| pins_in(&site))
    }

    /// The stamps of all files in site-packages, except compiled modules.
    fn site_files(&self) -> BTreeMap<PathBuf, FileStamp> {
        let walk = |site: PathBuf| {
            let mut walk = WalkBuilder::new(site);
            walk.standard_filters(false).follow_links(true).filter_entry(|it| it.file_name() != "__pycache__").build()
        };
        let stamped = self.sites().into_iter().flat_map(walk).flatten().filter_map(|entry| {
            let stamp = FileStamp::of(&current_entry(entry.path(), entry.metadata().ok()?).ok()?);
            stamp.kind.is_file().then(|| (entry.into_path(), stamp))
        });
        stamped.collect()
    }

    /// Changes whenever the bundle might.
    fn fingerprint(&self, site_files: &BTreeMap<PathBuf, FileStamp>) -> u64 {
        let dirs = ["bin", "conda-meta", "etc/conda/activate.d", "lib/R/library"].map(|dir| self.prefix.join(dir));
        let mut others =
            Vec::from_iter(dirs.iter().flat_map(|dir| names_in(dir).into_iter().map(|name| dir.join(name))));
        // pixi rewrites its own records on each run.
        others.retain(|path| !path.ends_with("conda-meta/pixi") && !path.ends_with("conda-meta/history"));
        for dir in ["lib", "libexec", "opt", "share"] {
            let mut walk = WalkBuilder::new(self.prefix.join(dir));
            walk.standard_filters(false).sort_by_file_name(Ord::cmp);
            walk.filter_entry(|it| ["__pycache__", "site-packages", "etc"].iter().all(|name| it.file_name() != *name));
            others.extend(walk.build().flatten().map(ignore::DirEntry::into_path));
        }
        let others = others
            .iter()
            .filter_map(|path| Some((path, FileStamp::of(&current_entry(path, path.metadata().ok()?).ok()?))));
        let files = site_files.iter().map(|(path, stamp)| (path, *stamp)).chain(others);
        let lines = files.map(|(path, stamp)| format!("{} {}", path.display(), stamp.digest(false)));
        let settings = fs::read_to_string(self.prefix.join("pyvenv.cfg")).unwrap_or_default();
        digest(lines.chain([settings, format!("{} {:?}", env!("CARGO_PKG_VERSION"), self.variables)]))
    }

    /// Warnings about the packages that the environment's Python imports from elsewhere in the user's terminal.
    fn outside_packages(&self) -> Vec<String> {
        let Some(version) = &self.python else { return Vec::new() };
        let is_set = |name: &str| env::var_os(name).is_some_and(|value| !value.is_empty());
        let mut warnings = Vec::new();
        if is_set("PYTHONPATH") {
            warnings.push("the modules on your PYTHONPATH are not sent; install them in the environment".to_owned());
        }
        let base = env::var_os("PYTHONUSERBASE").map(PathBuf::from).or(env::home_dir().map(|home| home.join(".local")));
        let user_site = base.unwrap_or_default().join(format!("lib/python{version}/site-packages"));
        let own = BTreeSet::from_iter(pins_in(&user_site));
        // Unlike a venv, a conda environment prefers what `pip install --user` has installed.
        if !own.is_empty() && !is_set("PYTHONNOUSERSITE") && self.prefix.join("conda-meta").exists() {
            let advice = "install them in the environment, or set PYTHONNOUSERSITE=1 to work without them too";
            let site = user_site.display();
            warnings.push(format!(
                "your terminal prefers the packages in {site} ({}), but jobs do not; {advice}",
                listed(&own)
            ));
        }
        warnings
    }

    /// Returns the bundle, and reports the warnings. Fails if a package cannot be reproduced on a worker.
    pub(crate) fn bundle(&self, cache: &BundleCache, reporter: SoftwareReporter) -> io::Result<SoftwareBundle> {
        let places = [&self.prefix].into_iter().chain(&self.project);
        let key = format!("installed-{:016x}", digest(places.map(|path| path.as_os_str().as_encoded_bytes())));
        let site_files = self.site_files();
        let fingerprint = self.fingerprint(&site_files);
        // A damaged list is no error here, because the environment itself decides the versions.
        let cached = || {
            let list = cache.list(&key).ok()??;
            let state = list.installed.clone().filter(|state| state.fingerprint == fingerprint)?;
            Some((cache.bundle(&list)?, state))
        };
        let build = || -> io::Result<_> {
            let work = cache.lock_for_build(reporter)?;
            // Another command may have built the bundle while this one waited for the lock.
            if let Some(ready) = cached() {
                return Ok(ready);
            }
            let staging = work.dir.join("new").join(BUNDLE);
            let (mut list, state) = self.collect(&staging, &work.dir, &site_files, cache, reporter)?;
            let state = InstalledState { fingerprint, ..state };
            list.installed = Some(state.clone());
            Ok((cache.store(&key, &list, &staging)?, state))
        };
        let (bundle, state) = cached().map_or_else(build, Ok)?;
        for text in self.warnings.iter().chain(&state.warnings).chain(&self.outside_packages()) {
            (reporter.line)(&format!("warning: {text}"));
        }
        sources::add_to(bundle, &state.roots, reporter)
    }

    /// Builds the bundle in `dir`, without the sources of editable packages.
    fn collect(
        &self,
        dir: &Path,
        scratch: &Path,
        site_files: &BTreeMap<PathBuf, FileStamp>,
        cache: &BundleCache,
        reporter: SoftwareReporter,
    ) -> io::Result<(SolvedList, InstalledState)> {
        fs::create_dir_all(dir)?;
        let is_conda = self.prefix.join("conda-meta").exists();
        let base = if is_conda { None } else { Some(BasePython::of(self)?) };
        let conda = match &base {
            None => CondaPackages::read(&self.prefix, self.sites().get(self.overlays.len()).map(PathBuf::as_path))?,
            Some(BasePython::Conda(prefix)) => CondaPackages::read(prefix, None)?.only_python(),
            Some(_) => CondaPackages::default(),
        };
        let from_pip = Vec::from_iter(site_files.keys().filter(|path| !conda.has_installed(path)));
        let has_own_pip = is_conda && conda.has("pip");
        let wheels = match from_pip.is_empty() && is_conda {
            true => python::CollectedWheels::default(),
            false => python::collect_wheels(self, &from_pip, has_own_pip, dir, scratch, reporter)?,
        };
        let mut warnings = Vec::new();
        if is_conda {
            warnings = conda.check(&self.prefix, &wheels.programs, &self.variables)?;
        }
        if !wheels.withheld.is_empty() {
            let what = "jobs do not get these private or ignored files in site-packages, which belong to no package";
            warnings.push(format!("{what}: {}", listed(&wheels.withheld)));
        }
        let mut strays = names_in(&self.prefix.join("bin"));
        strays.retain(|name| {
            let is_generated = name.starts_with(['.', '_']) || VENV_PROGRAMS.iter().any(|it| name.starts_with(it));
            !is_generated && !wheels.programs.contains(name) && !conda.lists(&self.prefix.join("bin").join(name))
        });
        if !strays.is_empty() {
            let what = "jobs do not get these programs of the environment, because no package has installed them";
            warnings.push(format!("{what}: {}; send them with --input", listed(&strays)));
        }

        let packages = conda.add_archives(dir, scratch, cache, reporter)?;
        let worker_python = base.as_ref().map(|base| base.add_to(dir)).transpose()?.flatten();
        write_variables(dir, &self.variables)?;
        set_fixed_times(dir)?;
        let bundle = SoftwareBundle::open(dir, Vec::new())?;
        let mut needs = needs(&packages, &bundle.paths(), wheels.glibc);
        needs.extend(worker_python.map(|minor| format!("{PYTHON_PREFIX}{minor}")));
        let list = SolvedList { id: bundle.id, needs, ..SolvedList::default() };
        Ok((list, InstalledState { fingerprint: 0, roots: wheels.roots, warnings }))
    }
}
