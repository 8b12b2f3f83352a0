//! Adds the source files of editable packages to a bundle, as separate files, so that an edit transfers only the edited
//! ones.
//!
//! It sends what Python could import from a project, and the data files inside its packages, as far as
//! [`Privacy`] lets them leave the lab.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use ignore::WalkBuilder;
use mutirao_client::files::bundle::SoftwareBundle;
use mutirao_files::local::with_path;
use mutirao_files::project::is_environment;
use mutirao_files::scan::{Privacy, Withheld};
use mutirao_os::FileStamp;
use mutirao_wire::batch::digest;
use mutirao_wire::conda::PROJECTS;
use serde::{Deserialize, Serialize};

use crate::SoftwareReporter;
use crate::cache::variant_of;
use crate::step::listed;

/// A file or directory from which an editable package is imported.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct SourceRoot {
    path: PathBuf,
    /// Its path below the bundle's `projects`.
    target: PathBuf,
    /// The directory at or above `path` from which ignore rules apply, usually that of the project.
    project: PathBuf,
    /// If it may also have data and results, like a project's top directory: the name of the project's import package.
    top_package: Option<String>,
    /// Whether jobs import it from their copy of the project, so that the bundle's copy serves only setups.
    #[serde(default)]
    is_in_job: bool,
}

/// Finds the files at or below `root`, and for each whether it may leave the lab. `is_wanted` gets each path below
/// `root` and whether it is a directory. A link to a directory outside the project is listed instead of its files.
pub(crate) fn package_files(
    privacy: &Arc<Privacy>,
    root: &Path,
    is_wanted: impl Fn(&Path, bool) -> bool + Send + Sync + 'static,
) -> BTreeMap<PathBuf, bool> {
    let (links, unfollowed) = crossbeam_channel::unbounded();
    let judge = Arc::clone(privacy);
    let mut walk = WalkBuilder::new(root);
    walk.standard_filters(false).follow_links(true).filter_entry(move |entry| {
        let path = entry.path();
        let is_dir = entry.file_type().is_some_and(|kind| kind.is_dir());
        if entry.file_name() == "__pycache__" || entry.file_name() == ".git" || !is_wanted(path, is_dir) {
            return false;
        }
        let leads_out = is_dir && entry.path_is_symlink() && judge.reasons(path).contains(&Withheld::Outside);
        if leads_out {
            let _: Result<(), _> = links.send((path.to_owned(), false));
        }
        !leads_out
    });
    // Skip errors, because Python cannot follow a broken symlink or enter an unreadable directory either.
    let files = walk.build().flatten().map(ignore::DirEntry::into_path).filter(|path| path.is_file());
    let mut found = BTreeMap::from_iter(files.map(|path| {
        let may_leave = privacy.reasons_in_package(&path).is_empty();
        (path, may_leave)
    }));
    found.extend(unfollowed.try_iter());
    found
}

impl SourceRoot {
    /// Whether a directory is an import package or inside one, so that all its files belong to the software.
    fn is_in_package(&self, dir: &Path) -> bool {
        let Some(name) = &self.top_package else { return true };
        let mut above = dir.ancestors().take_while(|above| *above != self.path);
        dir.starts_with(self.path.join(name)) || above.any(|above| above.join("__init__.py").exists())
    }

    /// Of the files that could be imported or are inside a package: those to send, and those that stay in the lab.
    fn files(&self) -> (Vec<PathBuf>, Vec<PathBuf>) {
        let base = if self.project.is_dir() { &self.project } else { self.project.parent().unwrap_or(&self.project) };
        let privacy = Arc::new(Privacy::new(base));
        let judge = Arc::clone(&privacy);
        let root = self.clone();
        let found = package_files(&privacy, &self.path, move |path, is_dir| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if !is_dir {
                let is_module =
                    [".py", ".so", ".dylib"].iter().any(|end| name.ends_with(end)) && !name.starts_with('.');
                return is_module || path.parent().is_some_and(|dir| root.is_in_package(dir));
            }
            let is_importable = name.chars().all(|letter| letter.is_alphanumeric() || letter == '_');
            // An ignored directory outside the packages may have any number of results.
            let is_searched = root.is_in_package(path) || is_importable && judge.reasons(path).is_empty();
            is_searched && !name.ends_with(".egg-info") && !is_environment(path)
        });
        found.keys().cloned().partition(|path| found[path])
    }
}

/// The note about the files of editable packages that stay in the lab, if there are any.
pub(crate) fn note_on_omitted(names: &BTreeSet<String>) -> Option<String> {
    let what = "jobs do not get these private, hidden or ignored files of your packages";
    let advice = "To send one, add the line !NAME to .mutiraoignore";
    (!names.is_empty()).then(|| format!("note: {what}: {}. {advice}", listed(names)))
}

/// Returns a bundle that links to the entries of `base`, and also has copies of the current sources.
pub(super) fn add_to(
    base: SoftwareBundle,
    roots: &[SourceRoot],
    reporter: SoftwareReporter,
) -> io::Result<SoftwareBundle> {
    if roots.is_empty() {
        return Ok(base);
    }
    let mut files = BTreeMap::new();
    let mut ignored = BTreeSet::new();
    let mut project_sources = Vec::new();
    for root in roots {
        root.path.metadata().map_err(with_path(&root.path))?;
        let target =
            |path: &Path| root.target.iter().chain(path.strip_prefix(&root.path).unwrap_or(path)).collect::<PathBuf>();
        let (sent, omitted) = root.files();
        if root.is_in_job {
            project_sources.extend_from_slice(&sent);
        } else {
            ignored.extend(omitted.iter().map(|path| target(path).display().to_string()));
        }
        files.extend(sent.into_iter().map(|path| (target(&path), path)));
    }
    let reported = base.path.with_file_name(format!("ignored-{:016x}", digest(&ignored)));
    let mut failure_note = note_on_omitted(&ignored);
    if let Some(note) = failure_note.take_if(|_| fs::File::create_new(reported).is_ok()) {
        (reporter.line)(&note);
    }

    let stamps = files.iter().map(|(target, path)| Ok((target, FileStamp::current(path).map_err(with_path(path))?)));
    let stamps = stamps.collect::<io::Result<Vec<_>>>()?;
    // A file that was written just now may be written again without a change of its stamp.
    std::thread::sleep(stamps.iter().map(|(_, stamp)| stamp.settles_in()).max().unwrap_or_default());
    let key = digest(stamps.iter().map(|(target, stamp)| format!("{} {}", target.display(), stamp.digest(true))));
    let mut bundle = variant_of(base, key, |bundle| {
        fs::create_dir(bundle.join(PROJECTS))?;
        files.iter().try_for_each(|(target, path)| {
            let copy = bundle.join(PROJECTS).join(target);
            fs::create_dir_all(copy.parent().unwrap_or(bundle))?;
            fs::copy(path, copy).map(drop).map_err(with_path(path))
        })
    })?;
    bundle.failure_note = failure_note;
    bundle.project_sources = project_sources;
    Ok(bundle)
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use mutirao_files::scan::IGNORE_FILE;

    use super::*;

    #[test]
    fn a_flat_project_sends_its_modules_and_package_data_but_no_results_or_secrets() {
        let dir = tempfile::tempdir().unwrap();
        let sent = "lib/.table lib/__init__.py lib/_version.py lib/data/table.csv lib/fast.so lib/pt.mo own/words.txt tools/plot.py \
            train.py";
        let ignored = "lib/.env lib/conversion_keys.py lib/login";
        let others = "results/a.csv notes.md wandb/run/code.py env/pyvenv.cfg env/a.py my-old/b.py keys/key.json";
        for name in [sent, ignored, others].join(" ").split(' ') {
            fs::create_dir_all(dir.path().join(name).parent().unwrap()).unwrap();
            fs::write(dir.path().join(name), "").unwrap();
        }
        fs::write(dir.path().join(".gitignore"), "wandb\n/keys/\n*_keys.py\n*.?o\n_version.py\n").unwrap();
        fs::set_permissions(dir.path().join("lib/login"), fs::Permissions::from_mode(0o600)).unwrap();
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join("notes"), "").unwrap();
        symlink(home.path(), dir.path().join("lib/out")).unwrap();
        symlink(home.path().join("notes"), dir.path().join("lib/out.txt")).unwrap();
        fs::write(dir.path().join(IGNORE_FILE), "!.table\n").unwrap();
        let files_of = |path: PathBuf, top_package: Option<&str>| {
            let top_package = top_package.map(str::to_owned);
            let (sent, ignored) =
                SourceRoot { path, target: "own".into(), project: dir.path().into(), top_package, is_in_job: false }
                    .files();
            let name = |path: &PathBuf| path.strip_prefix(dir.path()).unwrap().display().to_string();
            [sent, ignored].map(|paths| Vec::from_iter(paths.iter().map(name)).join(" "))
        };
        assert_eq!(files_of(dir.path().into(), Some("own")), [sent, &format!("{ignored} lib/out lib/out.txt")]);
        assert_eq!(files_of(dir.path().join("keys"), None), ["", "keys/key.json"]);
        assert_eq!(files_of(dir.path().join("train.py"), None), ["train.py", ""]);
    }
}
