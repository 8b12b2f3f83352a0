//! Solves a conda environment file, and builds its bundle.
//!
//! ```text
//!   environment_file  parses the user's file
//!   mamba             solves and downloads;  wheels: collects the pip packages
//!   solved_list       the solved packages and their needs
//!   installer         checks that micromamba can run on other machines
//!   editable          keeps the wheel of a `-e` project up to date
//! ```
//!
//! The identities of stored jobs depend on the bytes of these bundles, so the same file must keep giving the same ones.

pub(crate) mod editable;
pub(crate) mod environment_file;
pub(crate) mod installer;
pub(crate) mod mamba;
pub(crate) mod solved_list;
#[cfg(test)]
mod tests;
mod wheels;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use environment_file::EnvironmentFile;
use mamba::Micromamba;
use mutirao_client::files::bundle::{INSTALLER, ORDER_FILE, PACKAGES, SoftwareBundle, WHEELS};
use mutirao_os::CommitMode;
use mutirao_wire::batch::digest;
use mutirao_wire::conda::BUNDLE;
use solved_list::{Package, SolvedList};

use crate::cache::{BundleCache, link_all, set_fixed_times, variant_of};
use crate::installed::sources::note_on_omitted;
use crate::{SoftwareReporter, SoftwareRequest};

/// Returns the bundle for an environment file. If it is cached, nothing is solved or downloaded. Errors do not name the
/// file.
pub(crate) fn prepare(
    path: &Path,
    request: SoftwareRequest<'_>,
    reporter: SoftwareReporter,
) -> io::Result<SoftwareBundle> {
    let environment = EnvironmentFile::read(path, request.python)?;
    let cache = BundleCache::for_current_user()?;
    let mut bundle = solved_bundle(&environment, &cache, request.solve_again, reporter)?;
    let mut entries = BTreeSet::new();
    let mut omitted = BTreeSet::new();
    for editable in cache.list(&environment.key)?.and_then(|list| list.pip.editables).unwrap_or_default() {
        match request.project.and_then(|project| editable.search_path_in(project.root(), reporter)) {
            Some(own) => entries.extend(own),
            None => omitted.extend(editable.omitted()?),
        }
    }
    if !entries.is_empty() {
        let mut variables = environment.variables;
        let search_path = Vec::from_iter(variables.remove("PYTHONPATH").into_iter().chain(entries)).join(":");
        variables.insert("PYTHONPATH".to_owned(), search_path);
        let key = digest([serde_json::to_string(&variables)?]);
        bundle = variant_of(bundle, key, |dir| write_variables(dir, &variables))?;
    }
    bundle.failure_note = note_on_omitted(&omitted);
    Ok(bundle)
}

fn solved_bundle(
    environment: &EnvironmentFile,
    cache: &BundleCache,
    solve_again: bool,
    reporter: SoftwareReporter,
) -> io::Result<SoftwareBundle> {
    let cached_list = || if solve_again { Ok(None) } else { cache.list(&environment.key) };
    let ready = || -> io::Result<Option<SoftwareBundle>> {
        let bundle =
            cached_list()?.filter(|list| list.pip.is_current(&environment.pip)).and_then(|list| cache.bundle(&list));
        bundle.map(|bundle| with_best_installer(bundle, reporter)).transpose()
    };
    if let Some(bundle) = ready()? {
        return Ok(bundle);
    }
    let work = cache.lock_for_build(reporter)?;
    // Another command may have built the bundle while this one waited for the lock.
    if let Some(bundle) = ready()? {
        return Ok(bundle);
    }
    if let Some(list) = cached_list()?
        && let Some(earlier) = cache.bundle(&list)
    {
        let staging = work.dir.join("edited").join(BUNDLE);
        link_all(&with_best_installer(earlier, reporter)?.path, &staging)?;
        if let Some(pip) = list.pip.refreshed(&staging.join(WHEELS), &environment.pip, reporter)? {
            set_fixed_times(&staging)?;
            let id = SoftwareBundle::open(&staging, Vec::new())?.id;
            return cache.store(&environment.key, &SolvedList { id, pip, ..list }, &staging);
        }
    }
    let mamba = Micromamba::find(&work.dir, reporter)?;
    let staging = work.dir.join("new").join(BUNDLE);
    let fill = |list| build_bundle(&staging, list, environment, &mamba, cache);
    let list = match cached_list()? {
        Some(list) => fill(list).map_err(|error| {
            io::Error::other(format!(
                "{error}\nThe package versions come from an earlier run; add --solve-again to choose them again"
            ))
        })?,
        None => fill(SolvedList { packages: mamba.solve(environment)?, ..SolvedList::default() })?,
    };
    cache.store(&environment.key, &list, &staging)
}

/// Replaces a cached installer that depends on shared libraries, if the user now has a self-contained one.
fn with_best_installer(bundle: SoftwareBundle, reporter: SoftwareReporter) -> io::Result<SoftwareBundle> {
    let cached = bundle.path.join(INSTALLER);
    if installer::is_self_contained(&cached) {
        return Ok(bundle);
    }
    let Some(better) = mamba::program().filter(|program| installer::is_self_contained(program)) else {
        return installer::check(&cached, reporter).map(|()| bundle);
    };
    let copy = tempfile::NamedTempFile::new_in(bundle.path.with_file_name(""))?;
    fs::copy(better, &copy)?;
    set_fixed_times(copy.path())?;
    CommitMode::DURABLE.persist(copy, &cached)?;
    SoftwareBundle::open(&bundle.path, bundle.needs)
}

/// Builds the bundle for a solved list in `dir`. Returns the list with its wheels, needs and id filled in.
fn build_bundle(
    dir: &Path,
    mut list: SolvedList,
    environment: &EnvironmentFile,
    mamba: &Micromamba,
    cache: &BundleCache,
) -> io::Result<SolvedList> {
    list.check(environment.python.as_deref())?;
    add_installer(dir, mamba)?;
    mamba.fetch(&mut list.packages, environment, &cache.bundles(), &dir.join(PACKAGES))?;
    // Check again, because the platform of an archive in an explicit list is known only after it is fetched.
    list.check(None)?;
    write_order(dir, &list.packages)?;
    write_variables(dir, &environment.variables)?;
    if !environment.pip.wanted.is_empty() {
        list.pip = wheels::collect(dir, &list, environment, mamba)?;
    }
    set_fixed_times(dir)?;
    let bundle = SoftwareBundle::open(dir, Vec::new())?;
    list.needs = solved_list::needs(&list.packages, &bundle.paths(), mamba.glibc());
    list.id = bundle.id;
    Ok(list)
}

/// Prepares the bundle in `dir` for conda archives.
pub(crate) fn add_installer(dir: &Path, mamba: &Micromamba) -> io::Result<()> {
    fs::create_dir_all(dir.join(PACKAGES))?;
    fs::copy(&mamba.program, dir.join(INSTALLER))?;
    installer::check(&dir.join(INSTALLER), mamba.reporter)
}

/// Lists a bundle's archives in the order of their installation.
pub(crate) fn write_order(dir: &Path, packages: &[Package]) -> io::Result<()> {
    fs::write(dir.join(ORDER_FILE), String::from_iter(packages.iter().map(|package| package.file.clone() + "\n")))
}

/// Adds the variables that the environment sets for each job, if there are any.
pub(crate) fn write_variables(dir: &Path, variables: &BTreeMap<String, String>) -> io::Result<()> {
    if variables.is_empty() { Ok(()) } else { fs::write(dir.join("variables.json"), serde_json::to_vec(variables)?) }
}
