//! Builds the graph of a schema: checks each subschema against its meta-schema and resolves references.
//!
//! `$dynamicRef` and `$recursiveRef` are resolved once: to the root schema's anchor if it has one, and otherwise as `$ref`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;
use std::sync::Arc;

use jsonschema::Draft;
use serde_json::{Map, Value};
use tailwater_schema_format::{SchemaError, check_limit};

use crate::budget::Budget;
use crate::graph::{Graph, Node, NodeId, ROOT};
use crate::pattern::Pattern;
use crate::text::{equality_key, excerpt, quote, segment};
use crate::uri;

const SUBSCHEMAS_MAX: usize = 50_000;
const URI_BYTES_MAX: usize = 2048;
const PATTERN_MEMORY_BYTES_MAX: usize = 32 << 20;
/// Maximum size of the keywords of all subschemas. References to overlapping places count the same text repeatedly.
const KEYWORD_BYTES_MAX: usize = 16 << 20;
/// Within that, the keywords may have this size, and twice the size of the documents. Parsed JSON can take a hundred
/// times the size of its text.
const KEYWORD_BYTES_BASE: usize = 256 << 10;

/// Loads named documents, of which the first is the schema and the others are its dependencies.
pub(crate) fn load(documents: &[(&str, Value)]) -> Result<Graph, SchemaError> {
    let bytes: usize = documents.iter().map(|one| one.1.to_string().len()).sum();
    let keyword_bytes_max = KEYWORD_BYTES_MAX.min(KEYWORD_BYTES_BASE + 2 * bytes);
    let mut loader = Loader {
        nodes: Vec::new(),
        sources: Vec::new(),
        loaded: HashMap::new(),
        resources: HashMap::new(),
        anchors: HashMap::new(),
        patterns: HashMap::new(),
        pattern_memory: Budget::new(
            "the size of the compiled patterns in bytes",
            PATTERN_MEMORY_BYTES_MAX,
        ),
        keyword_bytes: Budget::new("the size of all subschemas in bytes", keyword_bytes_max),
        path: Vec::new(),
    };
    let mut names = BTreeMap::new();
    let mut draft = Draft::Draft7;
    for (name, document) in documents {
        check_limit(
            "a reference name's size in bytes",
            name.len(),
            URI_BYTES_MAX,
        )?;
        loader.path = vec![format!("{}#", excerpt(name))];
        let name = uri::join("", uri::split_fragment(name).0);
        let id = loader.subschema(
            document,
            &Scope {
                base: name.as_str().into(),
                draft,
            },
        )?;
        draft = loader.nodes[ROOT].draft;
        names.insert(name, id);
    }
    for (name, &id) in &names {
        let absolute = uri::join(&loader.sources[ROOT].1.base, name);
        loader.resources.entry(absolute.into()).or_insert(id);
    }
    // Resolving a reference can add nodes.
    let mut id = 0;
    while id < loader.nodes.len() {
        loader.link(id, &names)?;
        id += 1;
    }
    let graph = Graph {
        nodes: loader.nodes,
        pattern_bytes: loader.pattern_memory.spent(),
    };
    graph.check_chains()?;
    Ok(graph)
}

/// What a subschema inherits from the schema that contains it.
#[derive(Clone)]
struct Scope {
    base: Rc<str>,
    draft: Draft,
}

/// The subschemas under each keyword, with their names if the keyword's value is an object.
type Children<'a> = BTreeMap<&'a str, Vec<(&'a str, NodeId)>>;

struct Loader<'a> {
    nodes: Vec<Node>,
    /// The JSON and scope of each node.
    sources: Vec<(&'a Value, Scope)>,
    loaded: HashMap<*const Value, NodeId>,
    /// The node of each base URI.
    resources: HashMap<Rc<str>, NodeId>,
    anchors: HashMap<(Rc<str>, String), NodeId>,
    patterns: HashMap<String, Arc<Pattern>>,
    pattern_memory: Budget,
    keyword_bytes: Budget,
    /// The place of the current subschema, for errors.
    path: Vec<String>,
}

impl<'a> Loader<'a> {
    fn subschema(&mut self, value: &'a Value, outer: &Scope) -> Result<NodeId, SchemaError> {
        let id = self.nodes.len();
        if let Some(known) = self.loaded.get(&std::ptr::from_ref(value)) {
            return Ok(*known);
        }
        check_limit("the number of subschemas", id + 1, SUBSCHEMAS_MAX)?;
        self.loaded.insert(value, id);
        self.nodes.push(Node::default());
        let scope = self.enter(value, id, outer)?;
        self.sources.push((value, scope.clone()));
        let mut keywords = Map::new();
        let mut children = Children::new();
        match value {
            Value::Bool(boolean) => self.nodes[id].boolean = Some(*boolean),
            Value::Object(members) => {
                for (keyword, value) in members {
                    self.path.push(segment(keyword));
                    let mut found = Vec::new();
                    keywords.insert(
                        keyword.clone(),
                        self.keyword(keyword, value, &scope, &mut found)?,
                    );
                    if !found.is_empty() {
                        children.insert(keyword, found);
                    }
                    self.path.pop();
                }
            }
            _ => return Err(self.invalid("", "a schema must be an object or a boolean")),
        }
        self.finish(id, &scope, keywords, &children)?;
        Ok(id)
    }

    /// Applies `$schema` and `$id`, and registers the subschema's URI and anchors.
    fn enter(&mut self, value: &Value, id: NodeId, outer: &Scope) -> Result<Scope, SchemaError> {
        let text = |keyword| value.get(keyword).and_then(Value::as_str);
        let draft = text("$schema").and_then(draft_of).unwrap_or(outer.draft);
        let mut base = outer.base.clone();
        let mut anchors: Vec<_> = ["$anchor", "$dynamicAnchor"]
            .into_iter()
            .filter_map(text)
            .map(str::to_owned)
            .collect();
        if let Some(uri) = text(if draft == Draft::Draft4 { "id" } else { "$id" }) {
            let (resource, fragment) = uri::split_fragment(uri);
            if !resource.is_empty() {
                base = uri::join(&base, resource).into();
                check_limit("an $id's size in bytes", base.len(), URI_BYTES_MAX)?;
            }
            anchors.push(fragment);
        }
        self.resources.entry(base.clone()).or_insert(id);
        for anchor in anchors {
            self.anchors.entry((base.clone(), anchor)).or_insert(id);
        }
        Ok(Scope { base, draft })
    }

    /// Loads the subschemas in a keyword's value into `found`, and returns the value with `{}` in their place.
    fn keyword(
        &mut self,
        keyword: &str,
        value: &'a Value,
        scope: &Scope,
        found: &mut Vec<(&'a str, NodeId)>,
    ) -> Result<Value, SchemaError> {
        let placeholder = || Value::Object(Map::new());
        match (layout(keyword, scope.draft), value) {
            (Layout::List | Layout::OneOrList, Value::Array(items)) => {
                for (index, item) in items.iter().enumerate() {
                    self.path.push(format!("/{index}"));
                    found.push(("", self.subschema(item, scope)?));
                    self.path.pop();
                }
                Ok(Value::Array(vec![placeholder(); items.len()]))
            }
            (Layout::One | Layout::OneOrList, _) => {
                found.push(("", self.subschema(value, scope)?));
                Ok(placeholder())
            }
            (Layout::Named, Value::Object(members)) => {
                let mut shallow = Map::new();
                for (name, member) in members {
                    if keyword == "dependencies" && member.is_array() {
                        shallow.insert(name.clone(), member.clone());
                        continue;
                    }
                    self.path.push(segment(name));
                    found.push((name, self.subschema(member, scope)?));
                    self.path.pop();
                    shallow.insert(name.clone(), placeholder());
                }
                Ok(Value::Object(shallow))
            }
            _ => Ok(value.clone()),
        }
    }

    /// Checks a subschema's own keywords and fills in its node.
    fn finish(
        &mut self,
        id: NodeId,
        scope: &Scope,
        keywords: Map<String, Value>,
        children: &Children<'_>,
    ) -> Result<(), SchemaError> {
        let mut node = std::mem::take(&mut self.nodes[id]);
        node.draft = scope.draft;
        node.keywords = keywords;
        let text = serde_json::to_string(&node.keywords).expect("JSON values can be serialized");
        self.keyword_bytes.spend(text.len())?;
        let mut hasher = DefaultHasher::new();
        (text, node.boolean, &scope.base).hash(&mut hasher);
        for (_, child) in children.values().flatten() {
            self.nodes[*child].fingerprint.hash(&mut hasher);
        }
        node.fingerprint = hasher.finish();
        self.check_meta_schema(&node)?;
        if !node.is_only_reference() {
            set_subschemas(&mut node, children);
            set_constraints(&mut node);
            let pattern = node.keywords.get("pattern").and_then(Value::as_str);
            node.pattern = pattern.map(|text| self.pattern(text)).transpose()?;
            for (text, child) in children.get("patternProperties").into_iter().flatten() {
                node.pattern_properties.push((self.pattern(text)?, *child));
            }
        }
        self.nodes[id] = node;
        Ok(())
    }

    fn check_meta_schema(&self, node: &Node) -> Result<(), SchemaError> {
        let mut keywords = node.keywords.clone();
        // Patterns are checked when they are compiled, and names need not be URIs. Generators write an empty
        // `required`, which only draft 4 forbids, and repeated `enum` values.
        keywords.retain(|keyword, value| match keyword.as_str() {
            "pattern" | "$ref" | "$id" | "id" | "$schema" => !value.is_string(),
            "patternProperties" => !value.is_object(),
            "required" => value.as_array().is_none_or(|names| !names.is_empty()),
            "enum" => !value.is_array(),
            _ => true,
        });
        let schema = Value::Object(keywords);
        let result = match node.draft {
            Draft::Draft4 => jsonschema::draft4::meta::validate(&schema),
            Draft::Draft6 => jsonschema::draft6::meta::validate(&schema),
            Draft::Draft7 => jsonschema::draft7::meta::validate(&schema),
            Draft::Draft201909 => jsonschema::draft201909::meta::validate(&schema),
            _ => jsonschema::draft202012::meta::validate(&schema),
        };
        result.map_err(|error| {
            self.invalid(
                &excerpt(&error.instance_path().to_string()),
                &excerpt(&error.to_string()),
            )
        })
    }

    fn pattern(&mut self, text: &str) -> Result<Arc<Pattern>, SchemaError> {
        if let Some(known) = self.patterns.get(text) {
            return Ok(known.clone());
        }
        let pattern = Arc::new(Pattern::compile(text, &mut self.pattern_memory)?);
        self.patterns.insert(text.to_owned(), pattern.clone());
        Ok(pattern)
    }

    /// Resolves the references of one node.
    fn link(&mut self, id: NodeId, names: &BTreeMap<String, NodeId>) -> Result<(), SchemaError> {
        let (value, scope) = self.sources[id].clone();
        let dynamic = match scope.draft {
            Draft::Draft201909 => Some("$recursiveRef"),
            Draft::Draft202012 => Some("$dynamicRef"),
            _ => None,
        };
        for keyword in ["$ref"].into_iter().chain(dynamic) {
            let Some(reference) = value.get(keyword) else {
                continue;
            };
            let Some(reference) = reference.as_str() else {
                return Err(SchemaError::InvalidSchema(format!(
                    "a {keyword} is not a string"
                )));
            };
            check_limit("a $ref's size in bytes", reference.len(), URI_BYTES_MAX)?;
            let mut target = self.resolve(reference, &scope.base, names)?;
            if keyword != "$ref" {
                target = self.outermost_anchor(target).unwrap_or(target);
            }
            self.nodes[id].references.push(target);
        }
        Ok(())
    }

    fn resolve(
        &mut self,
        reference: &str,
        base: &str,
        names: &BTreeMap<String, NodeId>,
    ) -> Result<NodeId, SchemaError> {
        let (resource, fragment) = uri::split_fragment(reference);
        let absolute = uri::join(base, resource);
        let named = names
            .get(&uri::join("", resource))
            .filter(|_| !resource.is_empty());
        let found = names
            .get(&absolute)
            .or_else(|| self.resources.get(absolute.as_str()));
        let Some(&root) = found.or(named) else {
            return Err(SchemaError::InvalidSchema(format!(
                "the $ref {} is not among the schema's references; register its target and add a reference named {}",
                quote(reference),
                quote(resource)
            )));
        };
        let missing = || {
            SchemaError::InvalidSchema(format!(
                "the target of the $ref {} does not exist",
                quote(reference)
            ))
        };
        let (document, scope) = self.sources[root].clone();
        if !fragment.is_empty() && !fragment.starts_with('/') {
            return self
                .anchors
                .get(&(scope.base, fragment))
                .copied()
                .ok_or_else(missing);
        }
        self.path = vec![excerpt(reference)];
        self.subschema(document.pointer(&fragment).ok_or_else(missing)?, &scope)
    }

    /// Returns the subschema of the root schema that has the same dynamic or recursive anchor as `target`.
    fn outermost_anchor(&self, target: NodeId) -> Option<NodeId> {
        let keyword = |id: NodeId, name| self.nodes[id].keywords.get(name);
        if [target, ROOT]
            .iter()
            .all(|&id| keyword(id, "$recursiveAnchor") == Some(&Value::Bool(true)))
        {
            return Some(ROOT);
        }
        let anchor = keyword(target, "$dynamicAnchor")?
            .as_str()
            .filter(|name| name.len() <= URI_BYTES_MAX)?;
        let outer = *self
            .anchors
            .get(&(self.sources[ROOT].1.base.clone(), anchor.to_owned()))?;
        keyword(outer, "$dynamicAnchor").map(|_| outer)
    }

    fn invalid(&self, suffix: &str, message: &str) -> SchemaError {
        SchemaError::InvalidSchema(format!("at {}{suffix}: {message}", self.path.concat()))
    }
}

fn draft_of(uri: &str) -> Option<Draft> {
    let path = uri
        .trim_end_matches('#')
        .split_once("://json-schema.org/")?
        .1;
    match path.strip_suffix("/schema")? {
        "draft-04" => Some(Draft::Draft4),
        "draft-06" => Some(Draft::Draft6),
        "draft-07" => Some(Draft::Draft7),
        "draft/2019-09" => Some(Draft::Draft201909),
        "draft/2020-12" => Some(Draft::Draft202012),
        _ => None,
    }
}

/// How a keyword's value contains subschemas.
enum Layout {
    None,
    One,
    List,
    OneOrList,
    Named,
}

fn layout(keyword: &str, draft: Draft) -> Layout {
    match keyword {
        "not" | "additionalProperties" => Layout::One,
        "additionalItems" if draft < Draft::Draft202012 => Layout::One,
        "contains" | "propertyNames" if draft >= Draft::Draft6 => Layout::One,
        "if" | "then" | "else" if draft >= Draft::Draft7 => Layout::One,
        "unevaluatedItems" | "unevaluatedProperties" | "contentSchema"
            if draft >= Draft::Draft201909 =>
        {
            Layout::One
        }
        "items" if draft >= Draft::Draft202012 => Layout::One,
        "items" => Layout::OneOrList,
        "allOf" | "anyOf" | "oneOf" => Layout::List,
        "prefixItems" if draft >= Draft::Draft202012 => Layout::List,
        "properties" | "patternProperties" | "dependencies" | "definitions" | "$defs" => {
            Layout::Named
        }
        "dependentSchemas" if draft >= Draft::Draft201909 => Layout::Named,
        _ => Layout::None,
    }
}

fn set_subschemas(node: &mut Node, children: &Children<'_>) {
    let all = |keyword: &'static str| children.get(keyword).into_iter().flatten();
    let one = |keyword| all(keyword).next().map(|child| child.1);
    let list = |keyword| all(keyword).map(|child| child.1).collect::<Vec<_>>();
    let named = |keyword| all(keyword).map(|child| (child.0.to_owned(), child.1));
    node.all_of = list("allOf");
    node.any_of = list("anyOf");
    node.one_of = list("oneOf");
    node.not = one("not");
    node.condition = one("if");
    node.then = one("then");
    node.otherwise = one("else");
    node.properties = named("properties").collect();
    node.additional_properties = one("additionalProperties");
    node.unevaluated_properties = one("unevaluatedProperties");
    node.property_names = one("propertyNames");
    for (name, id) in named("dependencies").chain(named("dependentSchemas")) {
        node.dependent_schemas.entry(name).or_default().push(id);
    }
    node.contains = one("contains");
    node.unevaluated_items = one("unevaluatedItems");
    if one("prefixItems").is_some() {
        node.tuple = list("prefixItems");
        node.additional_items = one("items");
    } else if node.keywords.get("items").is_some_and(Value::is_array) {
        node.tuple = list("items");
        node.additional_items = one("additionalItems");
    } else {
        node.items = one("items");
    }
}

fn set_constraints(node: &mut Node) {
    let get = |keyword, since| node.keywords.get(keyword).filter(|_| node.draft >= since);
    let types = get("type", Draft::Draft4).map(strings).unwrap_or_default();
    node.types = types.iter().filter_map(|name| name.parse().ok()).collect();
    node.required = get("required", Draft::Draft4)
        .map(strings)
        .unwrap_or_default();
    let values = get("enum", Draft::Draft4).and_then(Value::as_array);
    node.enumeration = values.map(|values| values.iter().map(equality_key).collect());
    node.constant = get("const", Draft::Draft6).map(|value| [equality_key(value)].into());
    let dependencies = [
        get("dependencies", Draft::Draft4),
        get("dependentRequired", Draft::Draft201909),
    ];
    for (name, names) in dependencies
        .into_iter()
        .flatten()
        .filter_map(Value::as_object)
        .flatten()
    {
        if names.is_array() {
            node.dependent_required
                .entry(name.clone())
                .or_default()
                .extend(strings(names));
        }
    }
}

/// Returns a string, or the strings in an array.
fn strings(value: &Value) -> BTreeSet<String> {
    let values = value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice);
    values
        .iter()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect()
}
