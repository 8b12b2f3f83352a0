//! The case `library` of cases.txt: updates the batch `BATCH` at the master `NODE_TO`, and prints what its jobs print.

use std::env;
use std::error::Error;
use std::path::Path;
use std::time::Duration;

use mutirao::{Client, JobOptions, ServiceName, Submit, json};

fn main() -> Result<(), Box<dyn Error>> {
    let mut client = Client::new(env::var("NODE_TO")?)?;
    let batch = ServiceName::new(env::var("BATCH")?).ok_or("BATCH is not a name")?;

    let words = Submit::to("shell.run", &json!({"command": ["echo", "é"], "unknown": {"z": 1.5, "a": null}}))?;

    let mut limited = Submit::to("shell.run", &json!({"line": "echo $B", "env": {"B": "2", "A": "1"}, "dir": "/"}))?;
    limited.priority = 7;
    limited.timeout = Some(Duration::from_secs(90));
    limited.attempts = Some(2);
    let mut local = JobOptions::default();
    local.local = true;

    let reader = Submit::to("shell.run", &json!({"line": "cat runs/a.csv number"}))?;
    let mut with_files = JobOptions::default();
    with_files.checkpoint = Some("state".to_owned());
    let _upload = client.upload(&[Path::new("runs"), Path::new("number")], &mut with_files)?;

    let setup = json!({"command": ["cp", "number", "made"], "name": "project"});
    let prepared = Submit::to("shell.run", &json!({"line": "cat made", "setup": setup}))?;

    let jobs = [(words, JobOptions::default()), (limited, local), (reader, with_files.clone()), (prepared, with_files)];
    let (ids, _) = client.update_batch(&batch, jobs)?;
    for id in ids {
        print!("{}", client.wait(&id)?["STDOUT"].as_str().ok_or("a result has no STDOUT")?);
    }
    Ok(())
}
