use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use proptest::prelude::*;
use serde_json::json;

use super::*;

/// Parameters in which every field is set.
fn complete_params() -> Value {
    json!({
        "command": ["fit", "1"], "line": "fit 1", "env": {"A": "b"}, "dir": "/a", "stdin": "text",
        "outputs": ["o"], "optional_outputs": ["p"], "in_place": ["q"], "without_directories": ["r/s"],
        "checkpoints": ["c"], "datasets": ["d"], "datasets_in_place": {"/d": "1"},
        "setup": {"command": ["make"], "name": "n"}, "conda": {"id": "i"}, "python": "3.11",
        "resident": {"key": "k", "request": "r"}, "threads": 1, "locale": {"TZ": "UTC"},
        "may_exceed_memory": true, "wants_origin": true, "plain": true, "lost_attempt": {"age_ms": 1},
    })
}

#[test]
fn every_field_is_read_and_written_under_its_own_key() {
    let spec = CommandSpec { source: json!({}), ..CommandSpec::from(complete_params()) };
    assert_eq!(spec.to_value(), complete_params());
    assert_eq!(CommandSpec::new(vec!["ls".into()]).to_params().as_str(), r#"{"command":["ls"]}"#);
}

#[test]
fn a_change_keeps_unknown_keys_and_stated_defaults() {
    let text = r#"{"z": [1], "line": "ls", "dir": "/a", "stdin": null, "outputs": [],
        "setup": {"command": ["make"], "once": false, "later": 1}}"#;
    let mut spec = CommandSpec::parse(&Json::new(text).unwrap());
    spec.dir = None;
    spec.env.insert("A".into(), "b".into());
    spec.setup.as_mut().unwrap().afresh = Some(false);
    let expected = concat!(
        r#"{"env":{"A":"b"},"line":"ls","outputs":[],"#,
        r#""setup":{"afresh":false,"command":["make"],"later":1,"once":false},"stdin":null,"z":[1]}"#
    );
    assert_eq!(spec.to_params().as_str(), expected);

    spec.set_setup(SetupSpec { command: vec!["true".into()], ..SetupSpec::default() });
    assert_eq!(spec.to_value()["setup"], json!({"command": ["true"], "name": ""}));
}

#[test]
fn the_error_names_the_invalid_member() {
    for (params, part) in [
        (json!("ls"), "PARAMS is a string; expected an object"),
        (json!({}), "neither `command` nor `line`"),
        (json!({"command": ["ls"], "line": "ls"}), "both `command` and `line`"),
        (json!({"command": null, "line": "ls"}), "both `command` and `line`"),
        (json!({"command": "ls"}), "`command` is a string"),
        (json!({"command": []}), "`command` is a list"),
        (json!({"command": [""]}), "`command` is a list"),
        (json!({"command": ["ls", 1]}), "`command` is a list"),
        (json!({"line": ["ls"]}), "`line` is a list"),
        (json!({"line": "ls", "env": {"A=B": "c"}}), "`env` has \"A=...\""),
        (json!({"line": "ls", "env": {"A": 1}}), "`env` has \"A\" with a number;"),
        (json!({"line": "ls", "env": []}), "`env` is a list"),
        (json!({"line": "ls", "dir": true}), "`dir` is true or false"),
        (json!({"line": "ls", "stdin": 1}), "`stdin` is a number"),
    ] {
        let error = CommandSpec::from(params.clone()).check().unwrap_err().to_string();
        assert!(error.contains(part), "{params}: {error}");
    }
    let valid = json!({"command": ["ls", "-l"], "env": {"A": "b"}, "dir": null, "stdin": "x"});
    assert_eq!(CommandSpec::from(valid).check(), Ok(()));
}

#[test]
fn the_error_names_an_invalid_setup_or_resident() {
    let setup = json!({"command": ["make"]});
    for (params, expected) in [
        (json!({"setup": {}}), "PARAMS is invalid: missing field `command`"),
        (json!({"setup": setup, "resident": {"key": "k"}}), "PARAMS is invalid: missing field `request`"),
        (json!({"setup": setup, "python": 3}), "PARAMS is invalid: invalid type: integer `3`, expected a string"),
        (json!({"resident": {"key": "k", "request": ""}}), "PARAMS has `resident` without `setup`; expected both"),
    ] {
        let spec = CommandSpec::from(params);
        assert!(spec.specifies_setup_or_resident());
        assert_eq!(spec.check_setup().unwrap_err().to_string(), expected);
    }
}

#[test]
fn the_time_limit_and_the_directory_of_a_python_call_are_fields() {
    let long = "/d".repeat(150);
    for (opcode, dir) in [(&[0x8c, 9][..], "/home/ana"), (&[b'X', 44, 1, 0, 0], &long)] {
        // Each length of the suffix gives a different Base64 padding.
        for rest in ["", ".", "N.", "NN."] {
            let pickle = [&[0x80, 5, 0x95][..], &[0; 8], opcode, dir.as_bytes(), rest.as_bytes()].concat();
            let resident = json!({"key": "k", "request": BASE64_STANDARD.encode(pickle)});
            let params = Json::of(&json!({"env": {"MUTIRAO_TIME_LIMIT": "59.5"}, "resident": resident}));
            let spec = CommandSpec::parse(&params);
            assert_eq!(spec.caller_dir.as_deref(), Some(dir));
            assert_eq!(spec.time_limit, Some(Duration::from_millis(59_500)));
            assert_eq!(CommandSummary::of(&params).time_limit, spec.time_limit);
        }
    }
    let stated = CommandSpec::from(json!({"resident": {"key": "k", "request": "", "caller_dir": "/a"}}));
    assert_eq!(stated.caller_dir.as_deref(), Some("/a"));
    assert_eq!(["", "é", "not a pickle, and not Base64"].map(encodings::caller_dir), [None, None, None]);
}

#[test]
fn the_versions_of_datasets_and_the_bundle_are_split_from_the_command() {
    let split =
        |params| CommandSpec::from(params).split_versions().map(|(rest, versions)| format!("{rest} {versions}"));
    assert_eq!(split(json!({"datasets": ["d"]})), None);
    assert_eq!(split(json!({"x": 1, "conda": {"id": "i"}})).unwrap(), r#"{"x":1} null"#);
    assert_eq!(split(json!({"x": 1, "datasets_in_place": {"/d": "1"}})).unwrap(), r#"{"x":1} {"/d":"1"}"#);
}

#[test]
fn defaults_from_the_master_keep_the_text_and_yield_to_the_job() {
    let params = Json::new(r#"{"threads": 4, "line": "ls"}"#).unwrap();
    let order = with_one_thread(&params).unwrap();
    assert_eq!(order.as_str(), r#"{"threads":1,"threads": 4, "line": "ls"}"#);
    assert_eq!(CommandSpec::parse(&order).threads, Some(4));
    assert_eq!(with_locale(&Json::null(), &Json::of(&json!({}))), None);
}

/// Generates objects with mostly known keys, and a mix of valid and arbitrary values.
fn any_params() -> impl Strategy<Value = Value> {
    let valid = Vec::from_iter(complete_params().as_object().unwrap().clone());
    let others = ["future", "name", "id", "key", "request", "once", "MUTIRAO_TIME_LIMIT"].map(str::to_owned);
    let key = prop::sample::select(Vec::from_iter(valid.iter().map(|(key, _)| key.clone()).chain(others)));
    let leaf = prop::sample::select(vec![json!(null), json!(false), json!(1), json!(0.5), json!(""), json!("2")]);
    let inner_key = key.clone();
    let value = leaf.prop_recursive(2, 8, 3, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
            prop::collection::vec((inner_key.clone(), inner), 0..3).prop_map(Value::from_iter),
        ]
    });
    prop::collection::vec(prop_oneof![prop::sample::select(valid), (key, value)], 0..8).prop_map(Value::from_iter)
}

proptest! {
    #[test]
    fn any_parameters_survive_and_change_only_where_a_field_does(mut value in any_params()) {
        let params = Json::of(&value);
        let mut spec = CommandSpec::parse(&params);
        prop_assert_eq!(&spec.to_params(), &params);
        if spec.check().is_ok() {
            prop_assert_eq!(spec.command.is_empty(), spec.line.is_some());
        }

        let summary = CommandSummary::of(&params);
        prop_assert_eq!((summary.specifies_dir, summary.time_limit), (spec.specifies_dir(), spec.time_limit));
        prop_assert!(may_have_setup(&params) || spec.setup.is_none());
        prop_assert!(may_have_conda(&params) || spec.conda.is_none());
        prop_assert!(may_have_datasets(&params) || spec.datasets.is_empty() && spec.datasets_in_place.is_empty());

        spec.checkpoints = vec!["new".into()];
        value["checkpoints"] = json!(["new"]);
        if spec.can_add_env() {
            spec.env.insert("NEW".into(), "x".into());
            value["env"]["NEW"] = "x".into();
        }
        prop_assert_eq!(spec.to_params(), Json::of(&value));
    }
}

#[test]
fn the_values_of_variables_are_removed_however_they_are_written() {
    let padding = "x".repeat(crate::MAX_JSON_BYTES - r#"{"env":{"A":""},"z":""}"#.len());
    for (params, shown) in [
        (r#"{"line":"x","env":{"A":"secret"},"z":1.50}"#, Some(r#"{"env":{"A":null},"line":"x","z":1.50}"#)),
        (r#"{"env":{"A":"secret"},"\u0065nv":{"B":["secret"]}}"#, Some(r#"{"env":{"B":null}}"#)),
        (r#"{"env":["A=secret"]}"#, Some(r#"{"env":{}}"#)),
        (&format!(r#"{{"env":{{"A":""}},"z":"{padding}"}}"#), Some(&format!(r#"{{"z":"{padding}"}}"#))),
        (r#"{"line":"env"}"#, None),
    ] {
        assert_eq!(without_env_values(&Json::new(params).unwrap()).as_ref().map(Json::as_str), shown);
    }
}
