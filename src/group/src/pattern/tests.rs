use super::*;

impl Matcher {
    /// Matches without yielding.
    pub(crate) fn matches(&mut self, name: &str) -> bool {
        loop {
            if let Poll::Ready(is_match) = self.poll_match(name).unwrap() {
                return is_match;
            }
        }
    }
}

fn matches(expression: &str, topic: &str) -> bool {
    Matcher::compile(expression).unwrap().matches(topic)
}

fn reason(expression: &str) -> String {
    match Matcher::compile(expression) {
        Err(GroupError::InvalidRegularExpression(reason)) => reason,
        other => panic!("{expression} gave {other:?}"),
    }
}

#[test]
fn regex_must_match_whole_name() {
    assert!(matches("foo", "foo"));
    assert!(!matches("foo", "foobar"));
    assert!(!matches("foo|bar", "foobar"));
    assert!(matches("foo|foobar", "foobar"));
    assert!(matches("^foo.*$", "foo-1"));
    assert!(matches("", ""));
    assert!(!matches("", "a"));
}

#[test]
fn translates_re2_specific_syntax() {
    assert!(matches("\\Qa.b\\E-.*", "a.b-c"));
    assert!(!matches("\\Qa.b\\E", "axb"));
    assert!(matches("\\Qa.b", "a.b"));
    assert!(matches("[a&&b]+", "a&b"));
    assert!(matches("[[]", "["));
    assert!(matches("[]a]+", "a]"));
    assert!(matches("[^]]", "a"));
    assert!(matches("[+--]+", "+,-"));
    assert!(matches("[a-c-]+", "b-"));
    assert!(matches("[[:alpha:]]+", "abc"));
    assert!(matches("a{,2}", "a{,2}"));
    assert!(matches("a{2}", "aa"));
    assert!(matches("a{2,}?", "aaa"));
    assert!(matches("\\<a\\>", "<a>"));
    assert!(matches("\\x61\\x{62}", "ab"));
    assert!(matches("(?i)FOO", "foo"));
    assert!(matches("(?P<x>a)(?<y>b)(?:c)", "abc"));
    assert!(matches("\\bfoo\\b", "foo"));
    assert!(matches("a}", "a}"));
    assert!(matches("\\pL+\\d", "ab1"));
    assert!(matches(r"\p{Greek}\p{Yi}\P{Nd}\p{Any}", "αꀀa1"));
    assert!(matches("[\\w.]+", "a.b"));
}

#[test]
fn short_character_classes_never_panic() {
    let symbols = ['[', ':', ']', '^', '-', '\\', 'a'];
    let mut classes = vec!["[".to_owned()];
    let mut from = 0;
    for _ in 0..3 {
        let until = classes.len();
        for at in from..until {
            classes.extend(
                symbols
                    .iter()
                    .map(|sign| format!("{}{sign}", classes[at]))
                    .collect::<Vec<_>>(),
            );
        }
        from = until;
    }
    let compiled = classes.iter().filter(|it| Matcher::compile(it).is_ok());
    assert!(compiled.count() > 50);
    assert!(matches("[[:]", ":") && matches("[[:]", "["));
}

#[test]
fn octal_escape_matches_one_character() {
    assert!(matches("\\141\\0141", "a\u{c}1"));
    assert!(matches("[\\141-\\143]+", "abc"));
    assert!(matches("a\\0b", "a\0b"));
    assert!(matches("\\608", "08"));
    assert!(matches("\\055\\56", "-."));
    assert!(
        reason("\\18").contains("not a valid"),
        "backreferences must be rejected"
    );
    assert!(reason("\\8").contains("not a valid"));
}

#[test]
fn rejects_invalid_regex_with_reason() {
    assert_eq!(
        reason("["),
        "SubscribedTopicRegex `[` is not a valid regular expression: missing closing ]."
    );
    for expression in [
        "(",
        ")",
        "a)(b",
        "*",
        "a**",
        "a{2}{3}",
        "a{1001}",
        "a{3,2}",
        "(?x)a",
        "(?=a)",
        "(?<=a)b",
        "(?!a)",
        "\\1",
        "\\C",
        "\\",
        "\\y",
        "[b-a]",
        "[A-\\w]",
        "[a",
        "[a-",
        "\\p{Nonsense}",
        "\\p{Alphabetic}",
        "\\p{age=16.0}",
        "\\p{age:16.0}",
        "(?",
        "(?i",
        "\\x{zz}",
        "\\p",
        "\\p{",
        "(?P<",
        "[[:nonsense:]]",
    ] {
        assert!(reason(expression).contains("not a valid"), "{expression}");
    }
}

#[test]
fn rejects_oversized_regex() {
    assert!(reason("((a{1000}){1000}){1000}").contains("too large"));
    assert!(reason("(((((\\pL{30}){30}){30}){30}){30})").contains("too large"));
    assert!(reason(&"(".repeat(1_000)).contains("not a valid"));
    assert!(reason(&"a".repeat(REGEX_BYTES_MAX + 1)).contains("longer than"));
    let nested = format!("{}a{}", "(".repeat(300), ")".repeat(300));
    assert!(reason(&nested).contains("not a valid"));
}

#[test]
fn pathological_patterns_match_without_backtracking() {
    let topic = "a".repeat(249);
    assert!(!matches("(a*)*b", &topic));
    assert!(!matches("(a|aa)+b", &topic));
    assert!(!matches("(.*.*.*.*.*)*x", &topic));
}

#[test]
fn perl_classes_and_word_boundaries_are_ascii() {
    assert!(matches(r"\w\d\s\W\D\S", "a1 ééé"));
    assert!(!matches(r"\w", "é") && !matches(r"\d", "٣"));
    assert!(matches(r"a\bé", "aé") && matches(r"a\Bb", "ab"));
    assert!(matches(r"[^\W\d]+", "ab") && !matches(r"[^\W\d]", "1"));
    assert!(matches(r"(?i)\w{1,249}", "Orders_1"));
    assert!(matches(r"(?i)\p{Lu}[а-я].", "aЖ𝄞"));
}

#[test]
fn classes_that_are_costly_to_fold_are_rejected_before_parsing() {
    for class in [
        r"\p{Any}",
        r"\PL",
        r"[a\W]",
        r"[a\D]",
        r"[a\S]",
        "[a[:^digit:]]",
        r"[a-\x{10FFFF}]",
        "[a-\u{10FFFF}]",
    ] {
        for flags in ["(?i)", "(?si)", "(?i:a)"] {
            let translate = |count| Translator::translate(&[flags, &class.repeat(count)].concat());
            assert!(translate(4).is_ok(), "{class}");
            let error = translate(5).unwrap_err();
            assert!(error.to_string().contains("too large"), "{class}");
        }
    }
    assert!(reason(&format!("(?i){}", r"\p{Any}".repeat(580))).contains("too large"));
    assert!(reason(&format!("[{}]", r"\pL".repeat(65))).contains("too large"));
}

#[test]
fn empty_repetitions_count_towards_the_program_size() {
    assert!(reason(r"(((a{0}|\b|b){1000}){1000}){1000}").contains("too large"));
    assert!(matches(r"(((){1000}){1000}){1000}", ""));
}

/// Generates a string of `a` and `b` in which almost every byte leads to a new DFA state.
fn irregular_name(bytes: usize) -> String {
    let mut seed = 1_u64;
    let letter = |_| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        if seed >> 63 == 0 { 'a' } else { 'b' }
    };
    (0..bytes).map(letter).collect()
}

#[test]
fn costly_match_is_sliced_and_survives_cache_clears() {
    let mut matcher = Matcher::compile("[ab]*a[ab]{200}").unwrap();
    let states = matcher.dfa.get_nfa().states().len();
    for (letter, expected) in [("a", true), ("b", false)] {
        let name = [&irregular_name(5_000), letter, &irregular_name(200)].concat();
        let is_match = loop {
            let before = matcher.miss_work;
            let polled = matcher.poll_match(&name).unwrap();
            assert!(matcher.miss_work - before <= SLICE_WORK + states);
            if let Poll::Ready(is_match) = polled {
                break is_match;
            }
        };
        assert_eq!(is_match, expected);
    }
    assert!(matcher.miss_work > 20 * SLICE_WORK && matcher.cache.clear_count() > 0);
}

#[test]
fn slices_span_many_cheap_names() {
    let mut matcher = Matcher::compile(".*").unwrap();
    let name = "a".repeat(100);
    let ready = (0..).take_while(|_| matcher.poll_match(&name).unwrap().is_ready());
    assert!((100..=SLICE_WORK / 100).contains(&ready.count()));
}

#[test]
fn total_work_is_limited() {
    let mut matcher = Matcher::compile("[ab]*a[ab]{20}(c{1000}){20}").unwrap();
    let name = irregular_name(32_767);
    let error = loop {
        match matcher.poll_match(&name) {
            Ok(polled) => assert!(polled.is_pending()),
            Err(error) => break error,
        }
    };
    assert_eq!(error, too_expensive());
}
