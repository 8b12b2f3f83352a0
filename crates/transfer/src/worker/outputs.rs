//! Uploads a run's output files to the job's master. All functions block.
//!
//! The outputs stay on the worker while the master is unreachable or its disk is full, for as long as the run is
//! wanted.

use std::fs;
use std::io;
use std::time::{Duration, Instant};

use mutirao_files::attached::{self, OutputsSummary, Replacements};
use mutirao_files::link::TransferPeer;
use mutirao_files::local::is_noexec;
use mutirao_files::project::is_cache;
use mutirao_files::store::Folder;
use mutirao_files::worker::{Checkout, RunOutputs};
use mutirao_files::{TreePath, listing, refused};
use mutirao_service::Workspace;
use mutirao_state_machine::Outcome;
use mutirao_store::files::{DATASETS, FILES, SETUPS};
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::{LEFT_BEHIND_FIELD, LEFT_BEHIND_FILE, OUTPUT_FILE, RESULT_FILE, RESULT_IN_FILE};
use mutirao_wire::observation::OBSERVED_FILE;
use mutirao_wire::{Json, MAX_JSON_BYTES, Stream};
use serde_json::Value;

use super::{RunFiles, places};

/// Outputs up to this total size are sent without first asking which objects the master needs, which saves a round
/// trip.
const MAX_EAGER_BYTES: u64 = 64 << 10;

/// How many bytes the summary of outputs may add to a result, not counting the list of deleted inputs.
const MAX_SUMMARY_BYTES: usize = 20 << 10;

/// An output path that the client has requested.
#[derive(Clone)]
pub(super) struct ExpectedOutput {
    /// The output's path. Empty if the client wants the run's whole directory, to merge into its own.
    pub(super) name: TreePath,
    /// Whether an input at this path counts as the output even if the command did not modify it.
    pub(super) is_in_place: bool,
    /// Whether the worker creates the output's parent directories.
    pub(super) needs_parent_dirs: bool,
    /// Whether the job fails if the command does not write this output.
    is_required: bool,
}

/// The outputs declared in a command's specification.
pub(super) fn expected_outputs(spec: &CommandSpec) -> Vec<ExpectedOutput> {
    let names = |paths: &[String]| Vec::from_iter(paths.iter().filter_map(|path| listing::unescape(path)));
    let in_place = names(&spec.in_place);
    let bare = names(&spec.without_directories);
    let expect = |name: TreePath, is_required| ExpectedOutput {
        is_in_place: name.is_empty() || in_place.contains(&name),
        needs_parent_dirs: !name.is_empty() && !bare.contains(&name),
        name,
        is_required,
    };
    let required = names(&spec.outputs).into_iter().map(|name| expect(name, true));
    let whole = spec.outputs.iter().any(|path| path == attached::WHOLE_DIRECTORY).then(TreePath::default);
    required.chain(names(&spec.optional_outputs).into_iter().chain(whole).map(|name| expect(name, false))).collect()
}

/// Whether the client wants the run's whole directory as output, to merge into its own.
pub(super) fn is_merged(expected: &[ExpectedOutput]) -> bool {
    expected.iter().any(|output| output.name.is_empty())
}

/// Whether the client may save an output over one of the inputs.
pub(super) fn may_edit_inputs(expected: &[ExpectedOutput], checkout: &Checkout) -> bool {
    is_merged(expected) || expected.iter().any(|output| checkout.has_input(&output.name))
}

/// Uploads new and changed files, and any data too large for the result. If a file is refused or missing, the others
/// are still uploaded, and the returned error names that file.
pub(super) fn deliver(
    run_files: &RunFiles,
    workspace: &Workspace,
    checkout: &mut Checkout,
    expected: &[ExpectedOutput],
    outcome: &mut Outcome,
) -> io::Result<()> {
    explain_noexec(checkout, outcome);
    attach_observation(workspace, checkout, outcome);
    let is_merged = is_merged(expected);
    let max_bytes = run_files.instructions.max_bytes;
    let mut outputs = if is_merged { checkout.changes(max_bytes)? } else { checkout.outputs(max_bytes)? };
    if is_merged {
        outputs.left_behind.extend(checkout.stray_writes(is_worker_entry));
    }
    outputs.left_behind.extend(workspace.lost());
    let spec = workspace.command.as_ref().map(|(_, spec)| &**spec);
    spec.into_iter().try_for_each(|spec| places::move_changes(spec, &mut outputs))?;
    checkout.add_internal(&mut outputs, OUTPUT_FILE);
    let is_counted = |name: &TreePath| !name.to_path().is_ok_and(|path| is_cache(&path));
    let count = outputs.tree.iter().filter(|(name, node)| !node.is_directory() && is_counted(name)).count();
    if let Outcome::Ok(result) = outcome {
        let is_placed = |output: &ExpectedOutput| spec.is_some_and(|it| places::has_output(it, &outputs, &output.name));
        let others = Vec::from_iter(expected.iter().filter(|output| !is_placed(output)).cloned());
        check_expected(&others, checkout, &mut outputs, result);
        if result.as_str().len() > MAX_JSON_BYTES {
            fs::write(workspace.root.join(RESULT_FILE), format!("{result}\n"))?;
            *result = Json::trusted(RESULT_IN_FILE);
        }
    }
    if !outputs.left_behind.is_empty() {
        report_skipped(&outputs.left_behind, workspace, outcome)?;
    }
    for name in [RESULT_FILE, LEFT_BEHIND_FILE, OBSERVED_FILE, Stream::Out.as_str(), Stream::Err.as_str()] {
        checkout.add_internal(&mut outputs, name);
    }
    let deleted = deleted_by_command(workspace, std::mem::take(&mut outputs.deleted));
    let list = String::from_iter(deleted.iter().map(|name| listing::escape(name) + "\n"));
    if let Outcome::Ok(result) = outcome
        && !deleted.is_empty()
        && result.as_str().len() + MAX_SUMMARY_BYTES + list.len() + 2 * deleted.len() > MAX_JSON_BYTES
    {
        checkout.add_deleted(&mut outputs, &list)?;
    }
    let is_command = run_files.is_command && workspace.files().is_some() && outputs.refusals.is_empty();
    let started = Instant::now();
    match outcome {
        Outcome::Ok(result) if is_command => {
            send(run_files, &mut outputs, Some((result, count, checkout.bytes)))?;
            if is_merged {
                OutputsSummary::record_changes(result, &deleted, outputs.directory_with_mode.as_ref());
            }
            match &outputs.replacements {
                Some(replacements) => OutputsSummary::record_replacements(result, replacements),
                None if expected.is_empty() || may_edit_inputs(expected, checkout) => {}
                None => OutputsSummary::record_replacements(result, &Replacements::default()),
            }
            if is_merged {
                let changed = outputs.tree.files().map(|(name, _)| name).chain(&deleted);
                OutputsSummary::record_bases(result, &checkout.inputs_at(changed));
            } else {
                OutputsSummary::record_new_modes(result, &outputs.with_new_mode);
            }
        }
        _ => send(run_files, &mut outputs, None)?,
    }
    super::cache::cache_outputs(run_files, &outputs.local, started.elapsed());
    if outputs.refusals.is_empty() { Ok(()) } else { Err(refused(join_truncated(&outputs.refusals, "; "))) }
}

/// Adds the observer's report to the result, with the versions of the inputs.
fn attach_observation(workspace: &Workspace, checkout: &Checkout, outcome: &mut Outcome) {
    if let Some(mut observation) = workspace.take_observation()
        && let Outcome::Ok(result) | Outcome::Failed { result: Some(result), .. } = outcome
    {
        checkout.name_inputs(&mut observation);
        let mut fields = result.value();
        workspace.attach_observation(observation, &mut fields);
        *result = Json::of(&fields);
    }
}

/// Whether `name` is one that the worker itself creates next to its run directories.
fn is_worker_entry(name: &str) -> bool {
    let is_nonce = name.len() == 32 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_nonce
        || [FILES, SETUPS, DATASETS].contains(&name)
        || ["resident-", "room-", "."].iter().any(|it| name.starts_with(it))
}

/// Collects the outputs of a stopped run. It has no result, so the outputs that cannot be sent are listed in a file.
pub(super) fn collect_from_stopped(
    run_files: &RunFiles,
    workspace: &Workspace,
    checkout: &mut Checkout,
) -> io::Result<RunOutputs> {
    let mut outputs = checkout.outputs(run_files.instructions.max_bytes)?;
    outputs.leave_refused_behind();
    if !outputs.left_behind.is_empty() {
        report_skipped(&outputs.left_behind, workspace, &mut Outcome::Ok(Json::null()))?;
    }
    for name in attached::INTERNAL_OUTPUTS {
        checkout.add_internal(&mut outputs, name);
    }
    Ok(outputs)
}

/// Filters `deleted` down to the inputs that the command deleted, excluding those that the setup deleted or replaced.
fn deleted_by_command(workspace: &Workspace, mut deleted: Vec<TreePath>) -> Vec<TreePath> {
    if let Some(removed) = workspace.setups.as_ref().and_then(|access| access.job_files.get()?.removed.get()) {
        deleted.retain(|name| name.to_path().is_ok_and(|path| !path.ancestors().any(|it| removed.contains(it))));
    }
    deleted
}

/// Records an error for each expected output that cannot be uploaded, or is required but was not written. If all
/// expected outputs are present, other files that cannot be uploaded are skipped and do not fail the job.
fn check_expected(expected: &[ExpectedOutput], checkout: &Checkout, outputs: &mut RunOutputs, result: &Json) {
    let mut has_all = !expected.is_empty();
    for output in expected {
        let name = &output.name;
        if let Some(why) = outputs.loss_reason(name) {
            has_all = false;
            if !outputs.refusals.contains(&why) {
                outputs.refusals.push(why);
            }
        } else if !is_present(output, expected.len() == 1, checkout, outputs, result) {
            has_all = false;
            if output.is_required {
                outputs.refusals.push(format!("the command did not write its output {name:?}"));
            }
        }
    }
    if has_all {
        outputs.leave_refused_behind();
    }
}

/// Whether an expected output was written, or is an input that the command had no need to change.
fn is_present(
    expected: &ExpectedOutput,
    is_only: bool,
    checkout: &Checkout,
    outputs: &RunOutputs,
    result: &Json,
) -> bool {
    let ExpectedOutput { name, is_in_place, .. } = expected;
    // An input that was rewritten with the same content and modification time is not in `outputs`, so check separately
    // whether the command touched it.
    let is_input = || checkout.has_input(name) && (*is_in_place || checkout.is_touched(name));
    attached::requested_output(&outputs.tree, result, name, is_only).is_some() || is_input()
}

/// Adds a hint to the failure if the disk is mounted `noexec`, which the OS reports only as "Permission denied".
fn explain_noexec(checkout: &Checkout, outcome: &mut Outcome) {
    let is_denied = |text: &str| text.contains("ermission denied");
    let shows_denial = |result: &Json| is_denied(result.as_str()) || result.value()["EXIT"] == 126;
    if let Outcome::Failed { detail, result, .. } = outcome
        && (is_denied(detail) || result.as_ref().is_some_and(shows_denial))
        && is_noexec(&checkout.dir())
    {
        *detail += "; the state directory of the worker is on a disk that is mounted noexec, so no input can be \
                    executed there; start the worker with another --data-dir";
    }
}

/// Uploads the outputs, unless they fit into the result. For a successful command, `command` holds its result, the
/// number of files it wrote, and its input size in bytes.
fn send(
    run_files: &RunFiles,
    RunOutputs { tree, local, .. }: &mut RunOutputs,
    command: Option<(&mut Json, usize, u64)>,
) -> io::Result<()> {
    let root = listing::write(tree, &mut local.listings);
    let input_bytes = command.as_ref().map(|(.., bytes)| *bytes);
    let is_attached =
        command.map_or(Ok(false), |(result, count, _)| OutputsSummary::attach(result, count, tree, root, local))?;
    if is_attached || tree.is_empty() {
        return Ok(());
    }
    let mut first = vec![root];
    let is_small = tree.bytes() <= MAX_EAGER_BYTES;
    if is_small {
        first.extend(local.listings.keys().chain(local.files.keys()).filter(|object| **object != root));
    }
    let folder = Folder { roots: vec![root], ..Folder::default() };
    let put = |peer: TransferPeer<'_>| {
        TransferPeer { timeout: Duration::MAX, waits_for_space: true, ..peer }.put(
            vec![folder],
            &first,
            &mut &*local,
            &|_| {},
        )
    };
    // Only overlap the upload with the next job after a success, because a failure may halt the batch.
    run_files.with_peer(|peer| match input_bytes {
        Some(bytes) => super::overlap::deliver(run_files, peer, bytes.saturating_add(tree.bytes()), is_small, put),
        None => put(peer),
    })
}

/// Lists the skipped outputs in a command's result. The list goes into a file instead if the result would be too large,
/// or comes from another service and so must not be modified.
fn report_skipped(names: &[String], workspace: &Workspace, outcome: &mut Outcome) -> io::Result<()> {
    let names = join_truncated(&Vec::from_iter(names.iter().map(|name| format!("{name:?}"))), ", ");
    if let Outcome::Ok(result) | Outcome::Failed { result: Some(result), .. } = outcome
        && let Value::Object(mut fields) = result.value()
        && fields.contains_key("STDOUT")
    {
        fields.insert(LEFT_BEHIND_FIELD.to_owned(), names.as_str().into());
        let longer = Json::of(&Value::Object(fields));
        if longer.as_str().len() <= MAX_JSON_BYTES {
            *result = longer;
            return Ok(());
        }
    }
    fs::write(workspace.root.join(LEFT_BEHIND_FILE), names + "\n")
}

/// Joins the first ten texts, followed by the number of remaining ones.
fn join_truncated(texts: &[String], separator: &str) -> String {
    let (first, others) = texts.split_at(texts.len().min(10));
    let first = first.join(separator);
    if others.is_empty() { first } else { format!("{first} and {} more", others.len()) }
}
