//! `mutirao doctor`: prints the findings of [`mutirao_doctor`].

use clap::Args;
use mutirao_cli_support::CliResult;
use mutirao_cli_support::option_types::whole_number;
use mutirao_dashboard::health::FindingLevel;
use mutirao_doctor::DoctorFinding;
use serde_json::json;

use crate::cli::exit;
use crate::cli::node_args::NodeArgs;
use crate::cli::output::command_output::CommandOutput;

/// Options of `mutirao doctor`.
#[derive(Args, Debug)]
#[command(mut_arg("connection_timeout", |arg| arg.default_value("4.5").help("Time limit for all checks; a third per reply")))]
pub(crate) struct DoctorArgs {
    #[command(flatten)]
    node: NodeArgs,

    /// Number of peers to check, up to 200: first those that are not ALIVE, then random ones
    #[arg(long, value_name = "COUNT", default_value = "8", value_parser = whole_number::<u8>(0..=200))]
    peers: u8,

    /// Also exit with code 1 on warnings, such as an absent machine; for cron
    #[arg(long)]
    strict: bool,

    /// Print the findings as JSON
    #[arg(long)]
    json: bool,
}

/// Runs the checks and prints the findings. The exit code is 1 if any finding is a problem or, with `--strict`, a
/// warning.
pub(crate) fn run(args: &DoctorArgs) -> CliResult {
    let to = args.node.to();
    let target = to.to.to_string();
    let all = mutirao_doctor::examine(&to.to, args.peers.into(), to.timeout.0);
    let count = |level| all.iter().filter(|it| it.level == level).count();
    let problems = count(FindingLevel::Problem);
    let warnings = count(FindingLevel::Warning);
    let text = if args.json {
        json!({"PROBLEMS": problems, "WARNINGS": warnings, "FINDINGS": all}).to_string()
    } else {
        let nodes = all.chunk_by(|one, other| one.node == other.node);
        let nodes: String = nodes.map(|findings| describe(findings, findings[0].node == target)).collect();
        format!("{nodes}problems: {problems}, warnings: {warnings}")
    };
    let has_failed = problems > 0 || args.strict && warnings > 0;
    Ok(CommandOutput::line(text, if has_failed { exit::FAILURE } else { exit::OK }).print())
}

/// Formats the findings for one node. For peers, only warnings and problems are shown.
fn describe(findings: &[DoctorFinding], is_target: bool) -> String {
    let mut lines = String::new();
    for DoctorFinding { level, check, detail, solution, .. } in
        findings.iter().filter(|it| is_target || it.level != FindingLevel::Ok)
    {
        lines += &format!("  {:<7}  {check:<7}  {detail}\n", format!("{level:?}").to_uppercase());
        lines.extend(solution.iter().map(|solution| format!("{:20}solution: {solution}\n", "")));
    }
    let kind = if is_target { "node" } else { "peer" };
    let verdict = if lines.is_empty() { ": OK" } else { "" };
    format!("{kind} {}{verdict}\n{lines}", findings[0].node)
}
