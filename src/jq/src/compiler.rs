//! Compilation, with errors that show their position.

use jaq_core::load::{Arena, Error as LoadError, File, Loader};
use jaq_core::{Compiler, data};
use jaq_json::Val;

use crate::JqError;

/// Filters that jaq lacks, or defines differently from jq: its `del` fails below null.
const DEFINITIONS: &str = "
    def del(f): . as $all | try (f |= empty) catch ($all | delpaths([path(f) | select(. as $p | \
                           $all | getpath($p[:-1]) != null)] | unique | reverse));
    def IN(choices): . as $x | any(choices; . == $x);";

pub(crate) type Filter = jaq_core::Filter<data::JustLut<Val>>;

/// Compiles `code` with jq's standard library. The `env` filter is available only with
/// `reads_environment`.
pub(crate) fn compile(code: &str, reads_environment: bool) -> Result<Filter, JqError> {
    let defs = jaq_core::defs()
        .chain(jaq_std::defs())
        .chain(jaq_json::defs())
        .chain(
            jaq_core::load::parse(DEFINITIONS, |parser| parser.defs())
                .expect("the definitions are valid"),
        );
    let funs = jaq_core::funs()
        .chain(jaq_std::funs())
        .chain(jaq_json::funs())
        .filter(|(name, ..)| reads_environment || *name != "env");

    let invalid = || JqError::Invalid {
        code: code.to_owned(),
    };

    // Parse the expression, and report only the first error.
    let arena = Arena::default();
    let modules = Loader::new(defs).load(&arena, File { code, path: () });
    let modules = modules.map_err(|errors| {
        let first = errors.first().and_then(|(_, error)| match error {
            LoadError::Io(all) => all
                .first()
                .map(|(at, reason)| syntax_error(code, at, reason.clone())),
            LoadError::Lex(all) => all.first().map(|(expected, at)| {
                syntax_error(code, at, format!("expected {}", expected.as_str()))
            }),
            LoadError::Parse(all) => all.first().map(|(expected, at)| {
                syntax_error(code, at, format!("expected {}", expected.as_str()))
            }),
        });
        first.unwrap_or_else(invalid)
    })?;

    // Resolve the names of filters and variables.
    let compiled = Compiler::default()
        .with_funs(funs)
        .with_global_vars(["$ENV"])
        .compile(modules);
    compiled.map_err(|errors| {
        let first = errors.first().and_then(|(_, all)| all.first());
        first.map_or_else(invalid, |(name, kind)| {
            syntax_error(code, name, format!("undefined {} `{name}`", kind.as_str()))
        })
    })
}

/// Returns the error at `part`, which is a slice of the jq expression `code`.
fn syntax_error(code: &str, part: &str, reason: String) -> JqError {
    // jaq reports a position as a slice of the source, so the slice's address gives the offset.
    let offset = part.as_ptr().addr().checked_sub(code.as_ptr().addr());
    let before = offset.and_then(|offset| code.get(..offset)).unwrap_or(code);
    let line = before.matches('\n').count();
    let column = before.chars().rev().take_while(|c| *c != '\n').count();

    JqError::Syntax {
        line: line + 1,
        column: column + 1,
        reason,
        line_text: code.lines().nth(line).unwrap_or_default().to_owned(),
    }
}
