//! Runs the commands in docs/tutorial.md exactly as written, with an unprivileged account on each machine.
//!
//! ```text
//!   desk ── router with NAT ──> lab-1 ── lab-2, laptop
//! ```
//!
//! A `python` block is saved on the laptop, under the name given in its first line. In a `console` block, the prompt
//! selects the machine. Each command must succeed, unless it ends with `# fails`, and its output must match the page,
//! where `...` matches anything. If the page shows no output, it is not checked.

use crate::support::account::Account;
use crate::support::netns::two_labs;
use crate::support::pages::read;
use crate::support::shell::{lines_match, matches};
use crate::support::wait::wait_ok;

const MACHINES: [&str; 4] = ["laptop", "lab-1", "lab-2", "desk"];

/// A command that the reader types, with its expected output.
struct TutorialStep {
    machine: usize,
    command: String,
    prints: Vec<String>,
}

fn steps(page: &str) -> Vec<TutorialStep> {
    let mut steps = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        let (language, text) = block.split_once('\n').expect("a block has lines");
        if language == "python" {
            let name = text.lines().next().and_then(|line| line.strip_prefix("# ")).expect("a script names its file");
            steps.push(TutorialStep {
                machine: 0,
                command: format!("cat > {name} <<'END'\n{text}END"),
                prints: Vec::new(),
            });
            continue;
        }
        assert_eq!(language, "console", "this block would not be run: {text}");
        for line in text.lines().filter(|line| !line.is_empty()) {
            match line.split_once("$ ") {
                Some((prompt, command)) => {
                    let machine = MACHINES.iter().position(|name| *name == prompt).expect("a prompt names a machine");
                    steps.push(TutorialStep { machine, command: command.to_owned(), prints: Vec::new() });
                }
                None => steps.last_mut().expect("output follows a command").prints.push(line.to_owned()),
            }
        }
    }
    steps
}

#[test]
#[ignore = "needs root: .ci/run labs"]
fn the_tutorial_runs_as_printed() {
    let [(_open_switch, open), (_hidden_switch, hidden)] = two_labs([3, 2]);
    hidden[1].route_with_nat(&hidden[0], &open[0]);
    let networks = [&open[2], &open[0], &open[1], &hidden[0]];
    let accounts: Vec<Account> =
        MACHINES.iter().zip(61011..).map(|(name, id)| Account::unprivileged(name, id)).collect();
    let steps = steps(&read("docs/tutorial.md".as_ref()));
    assert!(steps.len() >= 20, "the page has {} commands", steps.len());

    let mut invitation = String::new();
    let mut directories = MACHINES.map(|_| ".");
    for TutorialStep { machine, command, prints } in &steps {
        if let Some(directory) = command.strip_prefix("cd ") {
            directories[*machine] = directory;
            continue;
        }
        let mut line = command.clone();
        // The page abbreviates the invitation code, so substitute the real one.
        if let Some((shown, options)) = command.split_once("...").filter(|_| command.starts_with("mutirao join ")) {
            let address = shown.split_once('/').expect("an invitation has a code").0;
            assert!(invitation.starts_with(address), "`{command}` after the invitation `{invitation}`");
            line = format!("{invitation}{options}");
        }
        let not = if command.ends_with("# fails") { "!" } else { "" };
        let directory = directories[*machine];
        let mut run = || {
            let output = networks[*machine]
                .within(|| accounts[*machine].ok_as_guest(&format!("cd {directory}; {not} {{ {line}\n}} 2>&1")));
            let output: Vec<String> = output.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect();
            if let Some(line) =
                output.iter().map(|line| line.trim()).find(|line| matches("... join ...:9101/...", line))
            {
                line.clone_into(&mut invitation);
            }
            if !prints.is_empty() && !lines_match(prints, &output) {
                return Err(format!("it printed {output:#?}, and the page shows {prints:#?}"));
            }
            eprintln!("{}$ {command}\n{}", MACHINES[*machine], output.join("\n"));
            Ok(())
        };
        // This test is faster than a human reader, so the member list may need a moment to update. No other command is
        // retried.
        if command.starts_with("mutirao member ls") {
            wait_ok(command, run);
        } else {
            run().unwrap_or_else(|wrong| panic!("{command}: {wrong}"));
        }
    }
}
