//! Checks that a file is a valid module that imports and exports what a transform must.
//!
//! This takes a small fraction of the time of compiling, so a request can wait for it.

use wasmparser::types::{EntityType, Types};
use wasmparser::{FuncType, ValType, Validator, WasmFeatures};

use super::host;
use super::limits::MEMORY_BYTES_MAX;
use crate::error::LoadError;

/// The features that a module may use: WebAssembly 2.0 without `externref`, and two later ones that
/// compilers emit. Threads, garbage collection and 64-bit memories are left out.
pub(super) const FEATURES: WasmFeatures = WasmFeatures::WASM2
    .difference(WasmFeatures::GC_TYPES)
    .union(WasmFeatures::EXTENDED_CONST)
    .union(WasmFeatures::TAIL_CALL);
const PAGE_BYTES: usize = 64 << 10;

/// Fails unless `bytes` are a module that can be compiled and linked as a transform.
pub(crate) fn validate(bytes: &[u8]) -> Result<(), LoadError> {
    if !bytes.starts_with(b"\0asm") {
        return Err(LoadError::NotWasm);
    }
    let types = Validator::new_with_features(FEATURES).validate_all(bytes)?;

    let mut reads_records = false;
    for (module, name, entity) in types.as_ref().core_imports().into_iter().flatten() {
        let is_provided = signature(&types, entity).is_some_and(|signature| {
            matches!(signature.results(), [] | [ValType::I32])
                && host::find(module, name, signature.params().len()).is_some()
        });
        if !is_provided {
            return Err(LoadError::UnknownImport {
                module: module.to_owned(),
                name: name.to_owned(),
            });
        }
        reads_records |= name == "read_batch_header";
    }

    let export = |wanted: &str| {
        let mut exports = types.as_ref().core_exports()?;
        exports.find_map(|(name, entity)| (name == wanted).then_some(entity))
    };
    let start = export("_start").and_then(|entity| signature(&types, entity));
    let has_start =
        start.is_some_and(|start| start.params().is_empty() && start.results().is_empty());
    let Some(EntityType::Memory(memory)) = export("memory") else {
        return Err(LoadError::NotTransform);
    };
    if !has_start || !reads_records {
        return Err(LoadError::NotTransform);
    }

    if memory.initial > (MEMORY_BYTES_MAX / PAGE_BYTES) as u64 {
        return Err(LoadError::TooMuchMemory {
            bytes_max: MEMORY_BYTES_MAX,
        });
    }
    Ok(())
}

/// Returns the type of an import or export, if that is a function.
fn signature(types: &Types, entity: EntityType) -> Option<&FuncType> {
    match entity {
        EntityType::Func(id) => Some(types[id].unwrap_func()),
        _ => None,
    }
}
