//! Adds the source files of editable packages to a bundle, as separate files, so that an edit transfers only the edited
//! ones.
//!
//! It sends what Python could import from a project, and the data files inside its packages. Hidden and ignored files
//! stay on this machine, except for what a build generates: compiled modules and version files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use ignore::WalkBuilder;
use mutirao_client::files::bundle::SoftwareBundle;
use mutirao_files::local::{create_symlink, with_path};
use mutirao_files::project::is_environment;
use mutirao_files::scan::IGNORE_FILE;
use mutirao_os::FileStamp;
use mutirao_wire::batch::digest;
use mutirao_wire::conda::{BUNDLE, PROJECTS};
use serde::{Deserialize, Serialize};

use super::names_in;
use crate::SoftwareReporter;
use crate::cache::{set_fixed_times, trim};
use crate::step::listed;

/// How many versions of the sources are kept beside a bundle.
const MAX_VERSIONS: usize = 4;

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
}

/// Walks a directory of sources without its hidden files and, with `ignores`, without its ignored ones.
pub(crate) fn source_walker(root: &Path, ignores: bool) -> WalkBuilder {
    let mut walk = WalkBuilder::new(root);
    walk.standard_filters(ignores).ignore(false).hidden(true).follow_links(true);
    walk.require_git(root.ancestors().any(|dir| dir.join(".git").exists()));
    if ignores {
        walk.add_custom_ignore_filename(IGNORE_FILE);
    }
    walk
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension().is_some_and(|own| extensions.iter().any(|extension| own == *extension))
}

fn is_compiled(path: &Path) -> bool {
    has_extension(path, &["so", "dylib"])
}

impl SourceRoot {
    /// Whether a directory is an import package or inside one, so that all its files belong to the software.
    fn is_in_package(&self, dir: &Path) -> bool {
        let Some(name) = &self.top_package else { return true };
        let mut above = dir.ancestors().take_while(|above| *above != self.path);
        dir.starts_with(self.path.join(name)) || above.any(|above| above.join("__init__.py").exists())
    }

    /// The files that could be imported or are inside a package, and their directories. Without `kept`, it skips hidden
    /// and ignored ones. With `kept`, the result of such a walk, it also finds those, but searches no further
    /// directories outside packages.
    fn walk(&self, kept: Option<BTreeSet<PathBuf>>) -> BTreeSet<PathBuf> {
        let root = self.clone();
        let mut walk = source_walker(&self.project, kept.is_none());
        walk.hidden(kept.is_none()).filter_entry(move |entry| {
            let path = entry.path();
            if root.path.starts_with(path) || !path.starts_with(&root.path) {
                return root.path.starts_with(path);
            }
            let name = entry.file_name().to_string_lossy();
            if entry.file_type().is_some_and(|kind| kind.is_file()) {
                let is_module = (has_extension(path, &["py"]) || is_compiled(path)) && !name.starts_with('.');
                return is_module || path.parent().is_some_and(|dir| root.is_in_package(dir));
            }
            let is_importable = name.chars().all(|letter| letter.is_alphanumeric() || letter == '_');
            let is_searched = is_importable && kept.as_ref().is_none_or(|kept| kept.contains(path));
            let is_generated = name == "__pycache__" || name == ".git" || name.ends_with(".egg-info");
            !is_generated && !is_environment(path) && (is_searched || root.is_in_package(path))
        });
        // Skip errors, because Python cannot follow a broken symlink or enter an unreadable directory either.
        walk.build().flatten().map(ignore::DirEntry::into_path).collect()
    }

    /// The files to send, and those that are left out because they are hidden or ignored.
    fn files(&self) -> (Vec<PathBuf>, Vec<PathBuf>) {
        let kept = self.walk(None);
        let is_built = |path: &Path| {
            let is_version = path.file_stem().is_some_and(|stem| stem.to_string_lossy().trim_matches('_') == "version");
            is_compiled(path) || is_version && has_extension(path, &["py"])
        };
        let all = self.walk(Some(kept.clone())).into_iter().filter(|path| path.is_file());
        all.partition(|path| kept.contains(path) || is_built(path))
    }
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
    for root in roots {
        root.path.metadata().map_err(with_path(&root.path))?;
        let target =
            |path: &Path| root.target.iter().chain(path.strip_prefix(&root.path).unwrap_or(path)).collect::<PathBuf>();
        let (sent, omitted) = root.files();
        ignored.extend(omitted.iter().map(|path| target(path).display().to_string()));
        files.extend(sent.into_iter().map(|path| (target(&path), path)));
    }
    let versions = base.path.with_file_name("edited");
    fs::create_dir_all(&versions)?;
    let reported = base.path.with_file_name(format!("ignored-{:016x}", digest(&ignored)));
    if !ignored.is_empty() && fs::File::create_new(reported).is_ok() {
        let what = "jobs do not get these hidden or ignored files of your packages";
        let advice = "To send one, add the line !NAME to .mutiraoignore";
        (reporter.line)(&format!("note: {what}: {}. {advice}", listed(&ignored)));
    }

    let stamps = files.iter().map(|(target, path)| Ok((target, FileStamp::at(path).map_err(with_path(path))?)));
    let stamps = stamps.collect::<io::Result<Vec<_>>>()?;
    // A file that was written just now may be written again without a change of its stamp.
    std::thread::sleep(stamps.iter().map(|(_, stamp)| stamp.settles_in()).max().unwrap_or_default());
    let key = digest(stamps.iter().map(|(target, stamp)| format!("{} {}", target.display(), stamp.digest(true))));
    let dir = versions.join(format!("{key:016x}"));
    if !dir.exists() {
        let staging = tempfile::tempdir_in(&versions)?;
        let bundle = staging.path().join(BUNDLE);
        fs::create_dir_all(bundle.join(PROJECTS))?;
        for (target, path) in &files {
            let copy = bundle.join(PROJECTS).join(target);
            fs::create_dir_all(copy.parent().unwrap_or(&bundle))?;
            fs::copy(path, copy).map_err(with_path(path))?;
        }
        set_fixed_times(&bundle)?;
        for name in names_in(&base.path) {
            create_symlink(base.path.join(&name).as_os_str().as_encoded_bytes(), &bundle.join(name))?;
        }
        // Another command may have been quicker.
        fs::rename(staging.path(), &dir).or_else(|error| if dir.exists() { Ok(()) } else { Err(error) })?;
    }
    drop(tempfile::NamedTempFile::new_in(&dir));
    trim(&versions, MAX_VERSIONS)?;
    SoftwareBundle::open(&dir.join(BUNDLE), base.needs)
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn a_flat_project_sends_its_modules_and_package_data_but_no_results_or_secrets() {
        let dir = tempfile::tempdir().unwrap();
        let sent = "lib/.table lib/__init__.py lib/_version.py lib/data/table.csv lib/fast.so own/words.txt tools/plot.py \
            train.py";
        let ignored = "lib/.env lib/conversion_keys.py";
        let others = "results/a.csv notes.md wandb/run/code.py env/pyvenv.cfg env/a.py my-old/b.py keys/key.json";
        for name in [sent, ignored, others].join(" ").split(' ') {
            fs::create_dir_all(dir.path().join(name).parent().unwrap()).unwrap();
            fs::write(dir.path().join(name), "").unwrap();
        }
        fs::write(dir.path().join(".gitignore"), "wandb\n/keys/\n*_keys.py\n*.so\n_version.py\n").unwrap();
        fs::write(dir.path().join(IGNORE_FILE), "!.table\n").unwrap();
        let files_of = |path: PathBuf, top_package: Option<&str>| {
            let top_package = top_package.map(str::to_owned);
            let (sent, ignored) =
                SourceRoot { path, target: "own".into(), project: dir.path().into(), top_package }.files();
            let name = |path: &PathBuf| path.strip_prefix(dir.path()).unwrap().display().to_string();
            [sent, ignored].map(|paths| Vec::from_iter(paths.iter().map(name)).join(" "))
        };
        assert_eq!(files_of(dir.path().into(), Some("own")), [sent, ignored]);
        assert_eq!(files_of(dir.path().join("keys"), None), ["", "keys/key.json"]);
        assert_eq!(files_of(dir.path().join("train.py"), None), ["train.py", ""]);
    }
}
