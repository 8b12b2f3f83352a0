//! Tests what is kept and what is repeated in a shared directory, after a run was stopped or an attempt was lost.

use std::fs;

use crate::batch::{CliFixture, assert_contains};

#[test]
fn a_run_is_resumed_only_until_its_script_is_edited() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("1");
    let write_script = |text| fs::write(fixture.directory.path().join("fit"), text).unwrap();
    write_script("echo old $1; test $1 != b");
    let line = "each -k -j 1 --halt soon,fail=1 --output-dir out 'sh fit {} >> all' ::: a b";
    fixture.exits(1, line, "");
    assert_contains(&fixture.exits(1, line, "").1, "1 kept");
    write_script("echo new $1");
    assert_contains(&fixture.exits(1, line, "").1, r#"nothing was started: "fit" has changed"#);
    fixture.node(&format!("{line} --again"));
    assert_eq!(fixture.read("all"), "old a\nold b\nold b\nnew a\nnew b\n");
}

#[test]
#[cfg(target_os = "linux")]
fn a_lost_attempt_is_repeated_only_if_that_applies_nothing_twice() {
    use crate::support::farm::worker_command;
    use crate::support::process::TestProcess;
    use crate::support::wait_until;

    let fixture = CliFixture::new(&[]);
    fs::write(fixture.directory.path().join("edited"), "x\n").unwrap();
    let cases = [
        ("appends", "", "echo x >> appended", Some("/appended, so it was stopped")),
        ("edits", "--retry-on-exit", "sed -i s/x/xy/ edited", Some("/edited, so it was stopped")),
        ("overwrites", "", "echo x > written", None),
        ("plain", "--plain", "echo x > plain", Some("cannot be observed")),
        ("allowed", "--plain --attempts 3", "echo x >> allowed", None),
    ];
    let options = ["--allow-exec", "--slots", "6", "--grace", "0"];
    let mut first = TestProcess::spawn(&mut worker_command(&fixture.master.address(), "w", &options));
    for (name, options, change, _) in cases {
        fixture.node(&format!(
            "each --detach --batch {name} {options} '{change}; ! mkdir {{}} || sleep 600' ::: {name}.began"
        ));
    }
    let line = format!("cd {}; echo x >> bare; ! mkdir bare.began || sleep 600", fixture.directory.path().display());
    let bare = fixture.master.submit("shell", serde_json::json!({"line": line}));
    let has_begun = |name: &str| fixture.directory.path().join(format!("{name}.began")).exists();
    wait_until("all jobs", || cases.iter().all(|(name, ..)| has_begun(name)) && has_begun("bare"));
    first.signal(rustix::process::Signal::TERM);
    first.wait();
    let _second = fixture.worker("5");
    for (name, _, _, error) in cases {
        let said = fixture.exits(error.is_some().into(), &format!("batch results {name} --wait"), "").1;
        assert_contains(&said, error.unwrap_or("1 OK"));
    }
    assert_eq!(["appended", "edited", "allowed"].map(|file| fixture.read(file)), ["x\n", "xy\n", "x\nx\n"]);
    assert_contains(&fixture.master.result(&bare).to_string(), "/bare, so it was stopped");
    assert_eq!(fixture.read("bare"), "x\n");
    fixture.node("batch retry appends --failed --wait");
    assert_eq!(fixture.read("appended"), "x\nx\n");
}
