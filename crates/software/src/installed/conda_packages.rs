//! Reads which packages conda, mamba or pixi has installed in an environment, and gets their archives.
//!
//! The records in `conda-meta` have the URLs of channels, and the environment's stored variables. Neither is sent.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::{fs, io};

use mutirao_client::files::bundle::{PACKAGES, archive_stem};
use mutirao_files::local::with_path;
use mutirao_os::FileStamp;
use serde::Deserialize;

use super::archives::write_conda_archive;
use super::names_in;
use crate::SoftwareReporter;
use crate::cache::BundleCache;
use crate::conda::environment_file::{EnvironmentFile, package_name};
use crate::conda::mamba::{self, Micromamba, sha256};
use crate::conda::solved_list::{Package, SolvedList, in_install_order};
use crate::conda::{add_installer, write_order};
use crate::step::listed;

/// A file in `conda-meta`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct PackageRecord {
    #[serde(flatten)]
    package: Package,
    extracted_package_dir: PathBuf,
    files: Vec<PathBuf>,
    paths_data: PathsData,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PathsData {
    paths: Vec<PathEntry>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PathEntry {
    #[serde(rename = "_path")]
    path: PathBuf,
    sha256: String,
    sha256_in_prefix: String,
    prefix_placeholder: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StoredState {
    env_vars: BTreeMap<String, serde_json::Value>,
}

/// The conda packages of one environment.
#[derive(Default)]
pub(super) struct CondaPackages {
    packages: Vec<Package>,
    /// Where the installer has extracted each package, by its name.
    extracted: HashMap<String, PathBuf>,
    /// The installed files. Those without a known hash have none here, and count as unchanged.
    files: HashMap<PathBuf, Vec<String>>,
    /// The stamp of the record that lists each file. A file that is not newer than that need not be hashed.
    recorded: HashMap<PathBuf, FileStamp>,
}

impl CondaPackages {
    /// Reads the records of the environment at `prefix`, whose Python packages are in `site`.
    pub(super) fn read(prefix: &Path, site: Option<&Path>) -> io::Result<CondaPackages> {
        let mut found = CondaPackages::default();
        for name in names_in(&prefix.join("conda-meta")).iter().filter(|name| name.ends_with(".json")) {
            let path = prefix.join("conda-meta").join(name);
            let stamp = FileStamp::at(&path)?;
            let record = fs::read_to_string(&path).and_then(|text| Ok(mamba::parse(&text)?));
            let PackageRecord { mut package, extracted_package_dir, files, paths_data } =
                record.map_err(with_path(&path))?;
            // The paths of a noarch package may be relative to its archive.
            let installed = |path: &Path| match path.strip_prefix("site-packages").ok().zip(site) {
                Some((within, site)) => site.join(within),
                None => prefix.join(path),
            };
            files.iter().for_each(|file| _ = found.files.entry(installed(file)).or_default());
            // A post-link script may rewrite the files of its package, and does so on workers too.
            let has_script = files.contains(&format!("bin/.{}-post-link.sh", package.name).into());
            for entry in paths_data.paths.into_iter().filter(|it| !has_script || it.path.ends_with("RECORD")) {
                // The installer replaces a placeholder with the prefix, so the archive's hash does not apply then.
                let original = if entry.prefix_placeholder.is_empty() { entry.sha256 } else { String::new() };
                let hashes = [original, entry.sha256_in_prefix].into_iter().filter(|hash| !hash.is_empty());
                found.files.entry(installed(&entry.path)).or_default().extend(hashes);
                found.recorded.insert(installed(&entry.path), stamp);
            }
            if archive_stem(&package.file).is_none() {
                package.file = Package::parse_line(&package.url).map_err(with_path(&path))?.file;
            }
            found.extracted.insert(package.name.clone(), extracted_package_dir);
            found.packages.push(package);
        }
        if found.packages.is_empty() {
            return Err(io::Error::other("the conda environment has no packages"));
        }
        Ok(found)
    }

    /// Keeps only Python and what it needs, for a venv that was created with it.
    pub(super) fn only_python(mut self) -> CondaPackages {
        let mut wanted = vec!["python".to_owned()];
        let mut kept = Vec::new();
        while let Some(name) = wanted.pop() {
            let Some(at) = self.packages.iter().position(|it| package_name(&it.name) == name) else { continue };
            let package = self.packages.remove(at);
            wanted.extend(package.depends.iter().map(|spec| package_name(spec)).filter(|name| name != "pip"));
            kept.push(package);
        }
        CondaPackages { packages: kept, extracted: self.extracted, ..CondaPackages::default() }
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.packages.iter().any(|package| package.name == name)
    }

    /// Whether a package has a file at this path.
    pub(super) fn lists(&self, path: &Path) -> bool {
        self.files.contains_key(path)
    }

    /// Whether a package has installed this file, and nobody has changed it since.
    pub(super) fn has_installed(&self, path: &Path) -> bool {
        let Some(hashes) = self.files.get(path) else {
            // A package may have a link to a directory, as PyTorch's does.
            return path.ancestors().any(|above| self.lists(above) && above.is_symlink());
        };
        let stamps = FileStamp::at(path).ok().zip(self.recorded.get(path));
        let may_differ = stamps.is_some_and(|(file, record)| file.modified > record.modified) && !path.is_symlink();
        !may_differ || hashes.is_empty() || sha256(path).is_ok_and(|hash| hashes.contains(&hash))
    }

    /// Fails if the environment has a program or an R package that its conda packages and the wheels' `programs` would
    /// not reproduce. Returns warnings about its activation, apart from the `declared` variables.
    pub(super) fn check(
        &self,
        prefix: &Path,
        programs: &BTreeSet<String>,
        declared: &BTreeMap<String, String>,
    ) -> io::Result<Vec<String>> {
        let is_code = |path: &Path| {
            let is_script =
                path.extension().is_some_and(|end| ["py", "pl", "pm", "R", "sh"].iter().any(|it| end == *it));
            is_script || FileStamp::at(path).is_ok_and(|stamp| stamp.mode & 0o111 != 0)
        };
        // Edits in site-packages are sent, and activation scripts rewrite settings in `etc`.
        let is_checked = |name: &Path| {
            let is_from_wheel = name.strip_prefix("bin").is_ok_and(|it| programs.contains(&*it.to_string_lossy()));
            !is_from_wheel && !name.iter().any(|part| part == "site-packages" || part == "etc")
        };
        let names = self.files.keys().filter_map(|path| path.strip_prefix(prefix).ok()).filter(|name| is_checked(name));
        let edited = names.filter(|name| !self.has_installed(&prefix.join(name)) && is_code(&prefix.join(name)));
        let edited = BTreeSet::from_iter(edited.map(|name| name.display().to_string()));
        if !edited.is_empty() {
            return Err(io::Error::other(format!(
                "these files were changed after conda installed them, so workers cannot reproduce them: {}; reinstall \
                 their packages",
                listed(&edited)
            )));
        }
        let mut from_r = names_in(&prefix.join("lib/R/library"));
        from_r.retain(|name| {
            let description = prefix.join("lib/R/library").join(name).join("DESCRIPTION");
            // Bioconductor's data packages are installed by a post-link script, which workers run too.
            let is_downloaded = self.has(&format!("bioconductor-{}", name.to_lowercase()));
            description.exists() && !self.has_installed(&description) && !is_downloaded
        });
        if !from_r.is_empty() {
            return Err(io::Error::other(format!(
                "these R packages were not installed by conda, so workers cannot reproduce them: {}; install them with \
                 conda instead",
                listed(&from_r)
            )));
        }

        let scripts = prefix.join("etc/conda/activate.d");
        let mut omitted =
            BTreeSet::from_iter(names_in(&scripts).into_iter().filter(|it| !self.lists(&scripts.join(it))));
        let state = fs::read_to_string(prefix.join("conda-meta/state")).ok().and_then(|text| mamba::parse(&text).ok());
        let StoredState { env_vars } = state.unwrap_or_default();
        let is_declared = |name: &String| declared.keys().any(|other| other.eq_ignore_ascii_case(name));
        omitted.extend(env_vars.into_keys().filter(|name| !is_declared(name)).map(|name| format!("${name}")));
        let what = "jobs do not get the environment's own variables and activation scripts, which may hold secrets";
        let warning = format!("{what} ({}); set what they need with --env", listed(&omitted));
        Ok(if omitted.is_empty() { Vec::new() } else { vec![warning] })
    }

    /// Adds the archives and their installer to the bundle in `dir`. Returns the packages.
    pub(super) fn add_archives(
        self,
        dir: &Path,
        scratch: &Path,
        cache: &BundleCache,
        reporter: SoftwareReporter,
    ) -> io::Result<Vec<Package>> {
        if self.packages.is_empty() {
            return Ok(Vec::new());
        }
        let mut list = SolvedList { packages: in_install_order(self.packages), ..SolvedList::default() };
        list.check(None)?;
        let mut mamba = Micromamba::find(scratch, reporter)?;
        // conda keeps each archive beside the directory into which it has extracted it.
        self.extracted.values().filter_map(|dir| dir.parent()).for_each(|dir| mamba.add_cache(dir));
        add_installer(dir, &mamba)?;
        let urls = EnvironmentFile {
            archives: list.packages.iter().map(Package::line).collect(),
            ..EnvironmentFile::default()
        };
        let archives = dir.join(PACKAGES);
        if let Err(error) = mamba.fetch(&mut list.packages, &urls, &cache.bundles(), &archives) {
            // Only the user's own tool may be able to log in to the channel, or the package may have been withdrawn.
            for package in &mut list.packages {
                let extracted = &self.extracted[&package.name];
                repack_unless_present(package, extracted, &archives).map_err(|_| {
                    let what = "is neither in a package cache nor available for download; reinstall it";
                    io::Error::other(format!("{} {what}\n{error}", package.file))
                })?;
            }
        }
        write_order(dir, &list.packages)?;
        Ok(list.packages)
    }
}

/// Packs the `extracted` copy of a package into `dir`, unless its original archive is there.
fn repack_unless_present(package: &mut Package, extracted: &Path, dir: &Path) -> io::Result<()> {
    if sha256(&dir.join(&package.file)).is_ok_and(|hash| hash == package.sha256) {
        return Ok(());
    }
    extracted.join("info/index.json").metadata()?;
    mutirao_os::remove_all(&dir.join(&package.file))?;
    let stem = archive_stem(&package.file).unwrap_or_default().to_owned();
    package.file = format!("{stem}.conda");
    write_conda_archive(&dir.join(&package.file), &stem, extracted)
}
