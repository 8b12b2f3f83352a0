//! Reads an `environment.yml`, or what `conda list` prints with `--export` or `--explicit`.
//!
//! micromamba never sees the user's file, so its `name:` and `prefix:` cannot lead to a real environment.

use std::collections::BTreeMap;
use std::env::consts::{ARCH, OS};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::{fs, io};

use mutirao_wire::batch::digest;
use mutirao_wire::text::try_to_utf8;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::requirements::PipRequirements;

/// The first line of a list of archives.
pub(crate) const EXPLICIT: &str = "@EXPLICIT";

/// The limit for each file that describes an environment. Lists with hashes for all platforms reach about 1 MiB.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// The limit for `[` and `{` in YAML. The parser's time grows with the square of their nesting.
const MAX_BRACKETS: usize = 4000;

/// Packages that show on which system an environment was exported.
const OS_SPECIFIC_PACKAGES: [(&str, &str, &[&str]); 3] = [
    ("windows", "Windows", &["vc", "vs2015-runtime", "vc14-runtime", "ucrt", "pywin32"]),
    ("macos", "macOS", &["libcxx", "appnope"]),
    ("linux", "Linux", &["-libgcc-mutex", "ld-impl-linux-64"]),
];

/// The packages, channels and variables that an environment file requests.
#[derive(Debug, Default)]
pub(crate) struct EnvironmentFile {
    /// The cache key of the solved list. It changes with the file, and with any requirements files that it names.
    pub(crate) key: String,
    /// The directory of the file.
    pub(crate) dir: PathBuf,
    pub(crate) channels: Vec<String>,
    /// Package specs such as `r-base=4.4`, and micromamba selectors such as `{"sel(linux)":"gcc"}`.
    pub(crate) specs: Vec<Value>,
    /// The lines of an explicit list, which is not solved.
    pub(crate) archives: Vec<String>,
    pub(crate) pip: PipRequirements,
    pub(crate) variables: BTreeMap<String, String>,
    /// The Python version that the caller requires.
    pub(crate) python: Option<String>,
}

#[derive(Deserialize)]
#[serde(expecting = "an environment with `dependencies:`")]
struct Sections {
    channels: Option<Vec<String>>,
    dependencies: Option<Vec<Value>>,
    variables: Option<BTreeMap<String, String>>,
}

impl EnvironmentFile {
    /// Fails if a file cannot be read, is malformed, or names no package.
    pub(crate) fn read(path: &Path, python: Option<&str>) -> io::Result<EnvironmentFile> {
        let text = read_text(path)?;
        let path = std::path::absolute(path)?;
        let dir = path.parent().unwrap_or(&path).to_owned();
        let mut found = EnvironmentFile { dir, python: python.map(str::to_owned), ..EnvironmentFile::default() };
        let is_yaml = path.extension().is_some_and(|end| end == "yml" || end == "yaml");
        let mut for_pip = Vec::new();
        if lines(&text).any(|line| line == EXPLICIT) {
            found.archives = lines(&text).filter(|line| *line != EXPLICIT).map(str::to_owned).collect();
        } else if lines(&text).any(|line| line.starts_with("dependencies:") || is_yaml && line.contains(": ")) {
            for_pip = found.read_yaml(&text)?;
        } else {
            for line in lines(&text) {
                match line.strip_suffix("=pypi_0") {
                    Some(pin) => for_pip.push(pin.replace('=', "==")),
                    None => found.specs.push(line.into()),
                }
            }
        }
        found.pip = PipRequirements::read(&for_pip.join("\n"), &found.dir)?;
        if !found.pip.wanted.is_empty() && !found.requests("pip") {
            found.specs.push("pip".into());
        }
        if found.specs.is_empty() && found.archives.is_empty() {
            return Err(io::Error::other(
                "the file lists no packages; expected `dependencies:`, or a package on each line",
            ));
        }
        found.specs.extend(python.map(|version| format!("python={version}").into()));
        let real = path.canonicalize().unwrap_or(path);
        let parts = [&*real.to_string_lossy(), &text, &found.pip.text, python.unwrap_or_default(), OS, ARCH];
        found.key = format!("{:016x}", digest(parts));
        Ok(found)
    }

    /// Returns the lines of the `pip:` section.
    fn read_yaml(&mut self, text: &str) -> io::Result<Vec<String>> {
        if text.matches(['[', '{']).count() > MAX_BRACKETS {
            return Err(io::Error::other(format!("the file has more than {MAX_BRACKETS} opening brackets")));
        }
        let sections: Sections = yaml_serde::from_str(text).map_err(io::Error::other)?;
        self.variables = sections.variables.unwrap_or_default();
        for channel in sections.channels.unwrap_or_default() {
            let local_path = PathBuf::from_iter(self.dir.join(&channel).components());
            let is_local = channel.starts_with('.') && local_path.is_dir();
            self.channels.push(if is_local { local_path.display().to_string() } else { channel });
        }
        let mut for_pip = Vec::new();
        for entry in sections.dependencies.unwrap_or_default() {
            let wrong =
                || io::Error::other(format!("`dependencies` has {entry}; expected a package, or a list for pip"));
            let is_selector = entry.as_object().is_some_and(|map| map.keys().all(|key| key.starts_with("sel(")));
            if let Some(section) = entry.get("pip") {
                for_pip.extend(Option::<Vec<String>>::deserialize(section).map_err(|_| wrong())?.unwrap_or_default());
            } else if entry.is_string() || is_selector {
                self.specs.push(entry);
            } else if !entry.is_null() {
                return Err(wrong());
            }
        }
        Ok(for_pip)
    }

    /// Whether the file requests this conda package. `name` must be normalised by [`package_name`].
    pub(crate) fn requests(&self, name: &str) -> bool {
        self.specs.iter().filter_map(|spec| spec.as_str()?.rsplit("::").next()).any(|spec| package_name(spec) == name)
    }

    /// Adds the likely cause to an error of the solver, if the file seems to be from another system.
    pub(crate) fn explain(&self, error: io::Error) -> io::Error {
        let mut others = OS_SPECIFIC_PACKAGES.iter().filter(|(os, ..)| *os != OS);
        let Some((_, system, _)) = others.find(|(.., names)| names.iter().any(|name| self.requests(name))) else {
            return error;
        };
        io::Error::other(format!(
            "{error}\nThe file seems to have been exported on {system}, with that system's packages and builds; export \
             it there with `conda env export --from-history`"
        ))
    }

    /// Generates the environment file for the solver, with additional specs. It is JSON, which is valid YAML.
    pub(crate) fn for_solver(&self, more: impl IntoIterator<Item = String>) -> String {
        let specs = Vec::from_iter(self.specs.iter().cloned().chain(more.into_iter().map(Value::from)));
        json!({"channels": self.channels, "dependencies": specs}).to_string()
    }
}

/// The name with which a spec or a requirement begins, in lower case and with `-` between its words.
pub(crate) fn package_name(spec: &str) -> String {
    let name = spec.chars().take_while(|letter| letter.is_alphanumeric() || "-_.".contains(*letter));
    String::from_iter(name).to_lowercase().replace(['_', '.'], "-")
}

/// Reads a UTF-8 or UTF-16 text file, and converts its line endings to LF.
pub(crate) fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    if fs::File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_FILE_BYTES {
        return Err(io::Error::other(format!("the file is larger than {} MiB", MAX_FILE_BYTES >> 20)));
    }
    Ok(String::from_utf8_lossy(&try_to_utf8(&bytes)?).replace("\r\n", "\n"))
}

/// Fills in each `${NAME}` that is set, as conda and pip do.
pub(crate) fn expand_variables(text: &str) -> String {
    std::env::vars_os().fold(text.to_owned(), |text, (name, value)| {
        text.replace(&format!("${{{}}}", name.display()), &value.to_string_lossy())
    })
}

/// The non-empty lines, without their comments.
pub(crate) fn lines(text: &str) -> impl Iterator<Item = &str> {
    let bare = text.lines().filter_map(|line| line.split(" #").next()?.split("\t#").next()).map(str::trim);
    bare.filter(|line| !line.is_empty() && !line.starts_with('#'))
}
