use std::time::Duration;

use super::*;

struct Names;
impl BrokerKeys for Names {
    fn has(&self, name: &str) -> bool {
        self.names().contains(&name)
    }

    fn was_removed(&self, _: &str) -> bool {
        false
    }

    fn base_name(&self, _: &str) -> Option<&'static str> {
        None
    }

    fn is_secret(&self, _: &str) -> bool {
        false
    }

    fn names(&self) -> Vec<&str> {
        vec![
            "num.partitions",
            "auto.create.topics.enable",
            "log.shard.width",
        ]
    }
}

fn load(line: &CommandLine, environment: &[(&str, &str)]) -> Result<Settings, SettingsError> {
    let pairs = environment.iter().map(|(n, v)| ((*n).into(), (*v).into()));
    Settings::load(line, pairs, &Names)
}

fn with_file(text: &str) -> (tempfile::NamedTempFile, CommandLine) {
    use std::io::Write;
    let mut file = tempfile::NamedTempFile::new().expect("a scratch file");
    file.write_all(text.as_bytes()).expect("written");
    let line = CommandLine {
        file: Some(file.path().to_owned()),
        ..CommandLine::default()
    };
    (file, line)
}

#[test]
fn flags_override_environment_which_overrides_file() {
    let (_file, mut line) =
        with_file("node-id = 3\nshards = 2\nnum.partitions = 7\nlisten = \"h:1\"");
    line.flags.push(("node-id", "5".to_owned()));
    let settings = load(
        &line,
        &[("TAILWATER_NODE_ID", "4"), ("TAILWATER_SHARDS", "9")],
    )
    .unwrap();
    assert_eq!(settings.text("node-id"), Some("5"));
    assert_eq!(settings.text("shards"), Some("9"));
    assert_eq!(settings.text("listen"), Some("h:1"));
    let pairs: Vec<_> = settings
        .broker_pairs()
        .map(|pair| (pair.name, pair.value))
        .collect();
    assert_eq!(pairs, [("num.partitions", "7")]);
}

#[test]
fn topic_key_is_rejected_with_its_broker_key() {
    let (_file, line) = with_file("shard.width = 2");
    let error = load(&line, &[]).unwrap_err().to_string();
    assert!(error.contains("did you mean `log.shard.width`?"), "{error}");
}

#[test]
fn unknown_key_is_rejected_with_suggestion() {
    let (_file, line) = with_file("num.partition = 7");
    let error = load(&line, &[]).unwrap_err().to_string();
    assert!(error.contains("unknown key `num.partition`"), "{error}");
    assert!(error.contains("did you mean `num.partitions`?"), "{error}");
    let error = load(&CommandLine::default(), &[("TAILWATER_DATA_DIRR", "x")]).unwrap_err();
    assert!(error.to_string().contains("TAILWATER_DATA_DIRR"), "{error}");
}

#[test]
fn kafka_names_are_spelled_with_underscores_in_the_environment() {
    let settings = load(
        &CommandLine::default(),
        &[("TAILWATER_AUTO_CREATE_TOPICS_ENABLE", "false")],
    )
    .unwrap();
    assert_eq!(settings.text("auto.create.topics.enable"), Some("false"));
}

#[test]
fn kubernetes_service_variables_are_ignored() {
    let variables = [
        ("TAILWATER_SERVICE_HOST", "10.0.0.7"),
        ("TAILWATER_PORT", "tcp://10.0.0.7:9092"),
        ("TAILWATER_ADMIN", "127.0.0.1:9644"),
        ("TAILWATER_ADMIN_PORT", "tcp://10.0.0.8:9644"),
    ];
    let settings = load(&CommandLine::default(), &variables).unwrap();
    assert_eq!(settings.text("admin"), Some("127.0.0.1:9644"));
    let error = load(&CommandLine::default(), &[("TAILWATER_PORT", "9092")]).unwrap_err();
    assert!(error.to_string().contains("TAILWATER_PORT"), "{error}");
}

#[test]
fn only_tailwater_variables_must_be_utf_8() {
    use std::os::unix::ffi::OsStringExt;
    let load = |name: &str| {
        let value = OsString::from_vec(vec![b'a', 0xff]);
        Settings::load(
            &CommandLine::default(),
            [(name.into(), value)].into_iter(),
            &Names,
        )
    };
    load("SOMEBODYS").unwrap();
    let error = load("TAILWATER_DATA_DIR").unwrap_err().to_string();
    assert!(
        error.contains("TAILWATER_DATA_DIR") && error.contains("UTF-8"),
        "{error}"
    );
}

#[test]
fn invalid_value_error_names_key_and_source() {
    let (_file, line) = with_file("node-id = \"x\"");
    let settings = load(&line, &[]).unwrap();
    let error = settings
        .parse("node-id", |t| number(t, 0, 10))
        .unwrap_err()
        .to_string();
    assert!(error.starts_with("`node-id` from "), "{error}");
    assert!(
        error.ends_with("expected a whole number from 0 to 10"),
        "{error}"
    );
}

#[test]
fn cpu_list_accepts_ranges_and_rejects_duplicates() {
    assert_eq!(cpu_list("0,2-4"), Ok(vec![0, 2, 3, 4]));
    for bad in ["", "1,1", "3-2", "a", "0,,1", "0-99999"] {
        assert!(cpu_list(bad).is_err(), "{bad}");
    }
}

#[test]
fn sizes_take_units() {
    assert_eq!(size("4096"), Ok(4096));
    assert_eq!(size("64KiB"), Ok(65536));
    assert!(size("many").is_err());
}

#[test]
fn durations_require_unit_and_range() {
    let within = |text| duration(text, Duration::from_micros(10), Duration::from_secs(60));
    assert_eq!(within("500us"), Ok(Duration::from_micros(500)));
    assert_eq!(within(" 5 ms"), Ok(Duration::from_millis(5)));
    assert_eq!(within("60s"), Ok(Duration::from_secs(60)));
    for bad in [
        "",
        "5",
        "ms",
        "5d",
        "-5ms",
        "9us",
        "61s",
        "99999999999999999999s",
    ] {
        assert!(within(bad).is_err(), "{bad}");
    }
}

#[test]
fn uncommented_example_file_loads() {
    let text = example(&[], std::iter::empty());
    let bare: String = text
        .lines()
        .filter_map(|line| line.strip_prefix('#'))
        .filter(|line| !line.starts_with(' '))
        .map(|line| format!("{line}\n"))
        .collect();
    let (_file, line) = with_file(&bare);
    let settings = load(&line, &[]).unwrap();
    for key in keys(&[]) {
        assert!(settings.text(key.name).is_some(), "{}", key.name);
    }
}
