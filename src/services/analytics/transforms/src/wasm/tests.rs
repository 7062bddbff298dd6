//! Tests with small generated modules. The system tests run real Go and Rust guests.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use wasm_encoder::{
    BlockType, CodeSection, EntityType, ExportKind, ExportSection, Function, FunctionSection,
    ImportSection, InstructionSink, MemArg, MemArgTarget, MemorySection, MemoryType, RefType,
    TableSection, TableType, TypeSection, ValType,
};

use super::cache::CacheEntry;
use super::*;
use crate::chain::tests::{describe, input, numbers};
use crate::program::LoadedProgram;

/// The indexes of a guest's functions. `MISBEHAVE` has the body that a test chooses.
const READ_BATCH_HEADER: u32 = 0;
const READ_NEXT_RECORD: u32 = 1;
const WRITE_RECORD: u32 = 2;
const START: u32 = 3;
const MISBEHAVE: u32 = 4;
/// The addresses at which a guest keeps the current record's offset and payload.
const OFFSET: i32 = 16;
const PAYLOAD: i32 = 64;
const WORD: MemArg = MemArg {
    offset: 0,
    align: 0,
    target: MemArgTarget::Memory(0),
    ordering: None,
};

type Body = fn(&mut InstructionSink<'_>);

/// Returns the main loop of a guest that copies each record, and then misbehaves if the record's
/// offset is 1.
fn main_loop() -> Function {
    let mut function = Function::new([]);
    let mut code = function.instructions();
    code.loop_(BlockType::Empty);
    for _ in 0..10 {
        code.i32_const(0);
    }
    code.call(READ_BATCH_HEADER).drop();

    code.i32_const(PAYLOAD);
    for argument in [0, 0, OFFSET, PAYLOAD, 1000] {
        code.i32_const(argument);
    }
    code.call(READ_NEXT_RECORD).call(WRITE_RECORD).drop();

    code.i32_const(OFFSET).i32_load(WORD).i32_const(1).i32_eq();
    code.if_(BlockType::Empty).call(MISBEHAVE).end();
    code.br(0).end().end();
    function
}

fn guest(misbehave: impl FnOnce(&mut InstructionSink<'_>)) -> Vec<u8> {
    let mut types = TypeSection::new();
    let mut imports = ImportSection::new();
    for (name, parameters) in [
        ("read_batch_header", 10),
        ("read_next_record", 5),
        ("write_record", 2),
    ] {
        imports.import(
            "redpanda_transform",
            name,
            EntityType::Function(types.len()),
        );
        types
            .ty()
            .function(vec![ValType::I32; parameters], [ValType::I32]);
    }
    let mut functions = FunctionSection::new();
    functions.function(types.len()).function(types.len());
    types.ty().function([], []);

    let mut tables = TableSection::new();
    tables.table(TableType {
        element_type: RefType::FUNCREF,
        table64: false,
        minimum: 0,
        maximum: None,
        shared: false,
    });
    let mut memories = MemorySection::new();
    memories.memory(MemoryType {
        minimum: 1,
        maximum: None,
        memory64: false,
        shared: false,
        page_size_log2: None,
    });
    let mut exports = ExportSection::new();
    exports.export("_start", ExportKind::Func, START);
    exports.export("memory", ExportKind::Memory, 0);

    let mut misbehaving = Function::new([]);
    misbehave(&mut misbehaving.instructions());
    misbehaving.instructions().end();
    let mut code = CodeSection::new();
    code.function(&main_loop()).function(&misbehaving);

    let mut module = wasm_encoder::Module::new();
    module
        .section(&types)
        .section(&imports)
        .section(&functions)
        .section(&tables);
    module.section(&memories).section(&exports).section(&code);
    module.finish()
}

/// Returns the outcomes of three records, whose values are their offsets.
fn run(module: &[u8], environment: &Environment) -> Vec<String> {
    let spec = TransformSpec {
        outputs: vec!["output".to_owned()],
        ..TransformSpec::default()
    };
    let mut program = LoadedProgram::load(&spec, module, environment)
        .unwrap()
        .instantiate();

    let mut records = VecDeque::from(numbers(0..3));
    let mut outcomes = Vec::new();
    while !records.is_empty() {
        let mut batch = Batch::new(usize::MAX);
        program.apply(&input(0), &mut records, &mut batch);
        outcomes.extend(batch.outcomes.into_iter().map(describe));
    }
    outcomes
}

#[test]
fn guest_that_breaks_a_limit_loses_only_its_current_record() {
    let cases: [(&str, Body); 9] = [
        ("unreachable", |code| _ = code.unreachable()),
        ("endless loop", |code| {
            _ = code.loop_(BlockType::Empty).br(0).end()
        }),
        ("call stack exhausted", |code| _ = code.call(MISBEHAVE)),
        ("out of bounds", |code| {
            _ = code.i32_const(-8).i32_load(WORD).drop()
        }),
        ("divide by zero", |code| {
            _ = code.i32_const(1).i32_const(0).i32_div_u().drop()
        }),
        ("256 MiB", |code| {
            _ = code.i32_const(4096).memory_grow(0).drop()
        }),
        ("table with more", |code| {
            code.ref_func(START).i32_const(1 << 21).table_grow(0).drop();
        }),
        ("outside its memory", |code| {
            code.i32_const(-1).i32_const(-1).call(WRITE_RECORD).drop();
        }),
        ("exceed 16 MiB", |code| {
            // Three zeros are a record with an empty key, an empty value and no headers.
            code.loop_(BlockType::Empty).i32_const(2000).i32_const(3);
            code.call(WRITE_RECORD).drop().br(0).end();
        }),
    ];

    for (reason, body) in cases {
        let outcomes = run(&guest(body), &Environment::detached());
        assert!(outcomes[1].contains(reason), "{reason}: {outcomes:?}");
        assert_eq!([&outcomes[0], &outcomes[2]], ["0", "2"]);
    }
}

#[test]
fn cache_is_used_only_if_it_is_intact_and_private() {
    let directory = tempfile::tempdir().unwrap();
    let environment = Environment {
        cache_directory: Some(directory.path().to_owned()),
        ..Environment::detached()
    };
    let module = guest(|_| {});
    let other = guest(|code| _ = code.unreachable());
    let path = |module| {
        directory
            .path()
            .join(tailwater_analytics_api::module_digest(module))
    };
    let is_cached = || {
        let entry = CacheEntry::lock(directory.path(), &module);
        entry
            .and_then(|mut entry| entry.load(&compiler::engine().unwrap()))
            .is_some()
    };

    assert!(!is_cached());
    run(&other, &environment);
    run(&module, &environment);
    assert!(is_cached());
    assert_eq!(run(&module, &environment), ["0", "1", "2"]);

    // A damaged or misplaced file is replaced.
    let intact = fs::read(path(&module)).unwrap();
    let mut flipped = intact.clone();
    flipped[intact.len() / 2] ^= 1;
    for contents in [
        flipped,
        intact[..1000].to_vec(),
        fs::read(path(&other)).unwrap(),
    ] {
        fs::write(path(&module), contents).unwrap();
        assert!(!is_cached());
        assert_eq!(run(&module, &environment), ["0", "1", "2"]);
        assert!(is_cached());
    }

    fs::set_permissions(path(&module), fs::Permissions::from_mode(0o666)).unwrap();
    assert!(!is_cached());
    assert_eq!(run(&module, &environment), ["0", "1", "2"]);

    retain_cached(
        directory.path(),
        &[tailwater_analytics_api::module_digest(&other)],
    );
    assert!(path(&other).exists() && !path(&module).exists());
}

#[test]
fn compilation_is_limited_in_cpu_time() {
    let huge = guest(|code| {
        for _ in 0..20_000 {
            code.loop_(BlockType::Empty)
                .i32_const(0)
                .i32_load(WORD)
                .br_if(0)
                .end();
        }
    });
    validate(&huge).unwrap();

    let compiled = compiler::compile(&huge, &Environment::detached(), Duration::ZERO);
    assert!(matches!(compiled, Err(LoadError::TooComplex(_))));
}
