//! Applies a client's request to an app's record.
//!
//! The record is the app's state in the ledger. Its *spec* holds the command and settings of one revision.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_wire::apps::{
    AppChange, AppRecord, DEFAULT_LEASE, Declaration, JsonRecord, MAX_APP_NAME, MAX_APPS, MAX_SPEC_BYTES, Revision,
    Spec,
};
use mutirao_wire::files::APP_SET_PREFIX;
use mutirao_wire::{AppName, ErrorCode, Needs};

use crate::ledger::LedgerApps;

const DEFAULT_START_TIMEOUT: Duration = Duration::from_secs(30);

type AppChangeError = (ErrorCode, String);

pub(crate) fn not_found(name: &AppName) -> AppChangeError {
    (ErrorCode::NotFound, format!("there is no app `{name}`; `mutirao app ls` lists them"))
}

/// Returns the app's record with the change applied. It may be unchanged.
pub(crate) fn apply_change(apps: &LedgerApps, change: &AppChange) -> Result<AppRecord, AppChangeError> {
    let name = change.name();
    let stored = apps.records.get(change.name());
    let running = stored.filter(|record| !record.stopped);
    let existing = |record: Option<&AppRecord>| record.cloned().ok_or_else(|| not_found(name));
    let (request, base) = match change {
        AppChange::Scale { copies, .. } => {
            return Ok(AppRecord { copies: *copies, ..existing(running)? });
        }
        AppChange::Stop { .. } => {
            return Ok(AppRecord { copies: 0, stopped: true, ..existing(stored)? });
        }
        AppChange::Update(request) => (request, Some(existing(running)?)),
        AppChange::Run(request) | AppChange::Apply(request) => (request, None),
        other => {
            return Err((
                ErrorCode::BadField,
                format!("the leader's version of mutirao does not support the app action {}", other.word()),
            ));
        }
    };
    let spec = build_spec(request, base.as_ref().map(|record| &record.current.spec));
    let spec = spec.and_then(|spec| validate_spec(name, &spec).map(|()| spec));
    let spec = spec.map_err(|detail| (ErrorCode::BadField, detail))?;
    let copies = request.copies.or(base.as_ref().map(|record| record.copies)).unwrap_or(1);
    let fallback = match running {
        // Only a request that is not an update (`base` is `None`) keeps the current revision. An explicit update
        // restarts the processes even if the spec is unchanged, because the program's files may have changed.
        Some(old) if old.current.spec == spec && base.is_none() => {
            return Ok(AppRecord { copies, ..old.clone() });
        }
        Some(_) if matches!(change, AppChange::Run(_)) => {
            let detail = format!("app `{name}` is already running with other settings; add --update to change them");
            return Err((ErrorCode::WrongState, detail));
        }
        // If an update is still in progress, keep its rollback target, because the current revision is not known to
        // work yet.
        Some(old) => Some(old.fallback.clone().unwrap_or_else(|| old.current.clone())),
        None if stored.is_none() && apps.records.len() >= MAX_APPS => {
            return Err((
                ErrorCode::WrongState,
                format!("the group has {MAX_APPS} apps, which is the limit; remove one first with `mutirao app rm`"),
            ));
        }
        None => None,
    };
    let last = stored.map_or(0, |record| record.last).saturating_add(1);
    Ok(AppRecord { copies, stopped: false, last, note: None, current: Revision { number: last, spec }, fallback })
}

/// Builds the spec for a request. Omitted settings come from `base`, or take their defaults.
fn build_spec(request: &Declaration, base: Option<&Spec>) -> Result<Spec, String> {
    let text = |new: &Option<String>, old: Option<&String>| new.as_ref().or(old).filter(|it| !it.is_empty()).cloned();
    request.env.iter().try_for_each(|env| env.check_names()).map_err(|why| format!("ENV: {why}"))?;
    Ok(Spec {
        command: request.command.as_ref().or(base.map(|it| &it.command)).cloned().unwrap_or_default(),
        dir: text(&request.dir, base.and_then(|it| it.dir.as_ref())),
        health: text(&request.health, base.and_then(|it| it.health.as_ref())),
        start_within: request.start_within.or(base.map(|it| it.start_within)).unwrap_or(DEFAULT_START_TIMEOUT),
        lease: request.lease.or(base.map(|it| it.lease)).unwrap_or(DEFAULT_LEASE),
        keep_running: request.keep_running.unwrap_or(base.is_some_and(|it| it.keep_running)),
        port: request.port.or(base.and_then(|it| it.port)).filter(|port| *port > 0),
        stop_within: request.stop_within.or(base.and_then(|it| it.stop_within)),
        slots: request.slots.or(base.map(|it| it.slots)).unwrap_or(0),
        needs: build_needs(request, &base.map(|it| it.needs.clone()).unwrap_or_default())?,
        input: text(&request.input, base.and_then(|it| it.input.as_ref())),
        open: request.open || base.is_some_and(|it| it.open),
        env: request.env.as_ref().or(base.map(|it| &it.env)).cloned().unwrap_or_default(),
    })
}

/// The memory and named resources that each instance needs, after applying a request to `base`.
fn build_needs(request: &Declaration, base: &Needs) -> Result<Needs, String> {
    let needs = base.with_memory_or_none(request.memory.or(base.memory()).filter(|bytes| *bytes > 0));
    match &request.needs {
        Some(names) => needs.with_named(names).map_err(|why| format!("NEEDS: {why}")),
        None => Ok(needs),
    }
}

fn validate_spec(name: &AppName, spec: &Spec) -> Result<(), String> {
    let is_path = |path: &String| path.starts_with('/') && path.bytes().all(|byte| byte.is_ascii_graphic());
    let size = spec.to_json().as_str().len();
    Err(if name.as_str().len() > MAX_APP_NAME {
        format!("NAME: expected at most {MAX_APP_NAME} characters")
    } else if spec.command.first().is_none_or(String::is_empty) {
        "COMMAND: expected a program and its arguments".to_owned()
    } else if spec.command.iter().chain(&spec.dir).chain(&spec.env.0).any(|text| text.contains('\0')) {
        "COMMAND, DIR and ENV must not contain a zero byte".to_owned()
    } else if spec.env.0.iter().any(|entry| entry.find('=').is_none_or(|at| at == 0)) {
        "ENV: expected each variable as NAME=VALUE".to_owned()
    } else if !spec.health.iter().all(is_path) {
        "HEALTH: expected a path such as /health".to_owned()
    } else if spec.input.as_ref().is_some_and(|set| !set.starts_with(APP_SET_PREFIX) || AppName::new(set).is_none()) {
        format!("INPUT: expected the name of a file set that begins with {APP_SET_PREFIX}")
    } else if size > MAX_SPEC_BYTES {
        format!("the command and its environment have {size} bytes; expected at most {MAX_SPEC_BYTES}")
    } else {
        return Ok(());
    })
}

/// The name of a setting, and its value if it has one.
type AppSetting<'a> = (&'a str, Option<String>);

/// Describes the differences between two records, one per line. Environment variable values are not shown.
pub(crate) fn differences(old: Option<&AppRecord>, new: &AppRecord) -> Vec<String> {
    let fields = |AppRecord { copies, current: Revision { spec, .. }, .. }: &AppRecord| {
        [
            ("copies", Some(copies.to_string())),
            ("command", Some(format!("{:?}", spec.command))),
            ("dir", spec.dir.clone()),
            ("input", spec.input.as_ref().map(|set| format!("content {:.8}", set.trim_start_matches(APP_SET_PREFIX)))),
            ("health", spec.health.clone()),
            ("start-within", Some(format!("{:?}", spec.start_within))),
            ("lease", Some(format!("{:?}", spec.lease))),
            ("keep-running", spec.keep_running.then(|| "yes".to_owned())),
            ("port", spec.port.map(|port| port.to_string())),
            ("stop-within", spec.stop_within.map(|time| format!("{time:?}"))),
            ("needs", spec.instance_needs().map(|needs| needs.to_string())),
            ("created on an unauthenticated master", spec.open.then(|| "yes".to_owned())),
        ]
    };
    let old = old.filter(|record| !record.stopped);
    let before = old.map(fields).unwrap_or_default();
    let line = |((_, old), (name, new)): (AppSetting<'_>, AppSetting<'_>)| match (old, new) {
        (None, Some(new)) => Some(format!("+ {name}: {new}")),
        (Some(old), None) => Some(format!("- {name}: {old}")),
        (Some(old), Some(new)) if old != new => Some(format!("~ {name}: {old} -> {new}")),
        _ => None,
    };
    let mut lines: Vec<String> = before.into_iter().zip(fields(new)).filter_map(line).collect();
    let before: BTreeMap<_, _> = old.iter().flat_map(|record| record.current.spec.env.pairs()).collect();
    let after: BTreeMap<_, _> = new.current.spec.env.pairs().collect();
    for name in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
        lines.extend(match (before.get(name), after.get(name)) {
            (None, _) => Some(format!("+ env {name}")),
            (_, None) => Some(format!("- env {name}")),
            (old, new) => (old != new).then(|| format!("~ env {name}")),
        });
    }
    lines
}
