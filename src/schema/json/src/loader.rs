//! Builds the graph of a schema: checks each subschema against its meta-schema and resolves
//! references.
//!
//! [`load`] works in two passes. The first descends through each document, creates a node for every
//! subschema, and registers the `$id`s and anchors. The second resolves each node's references,
//! which may point to any document.
//!
//! As in the JSON Schema specification, a *resource* is a subschema with a base URI of its own, and
//! an *anchor* is a name for a subschema within a resource, which `#name` refers to.
//!
//! `$dynamicRef` and `$recursiveRef` are resolved once: to the root schema's anchor if it has one,
//! and otherwise as `$ref`.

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
/// Maximum total size of the keywords of all subschemas. The total can exceed the size of the
/// documents: if references point to nested places, each target stores its own copy of the text.
const KEYWORD_BYTES_MAX: usize = 16 << 20;
/// The size that the keywords may have in addition to twice the size of the documents, up to
/// [`KEYWORD_BYTES_MAX`]. The limit is this tight because parsed JSON can take a hundred times the
/// size of its text.
const KEYWORD_BYTES_BASE: usize = 256 << 10;

/// Loads named documents, of which the first is the schema and the others are its dependencies.
pub(crate) fn load(documents: &[(&str, Value)]) -> Result<Graph, SchemaError> {
    let bytes: usize = documents
        .iter()
        .map(|(_, document)| document.to_string().len())
        .sum();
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

    // Create the nodes. A dependency without `$schema` inherits the draft of the root schema.
    let mut names = BTreeMap::new();
    let mut draft = Draft::Draft7;
    for (name, document) in documents {
        check_limit(
            "a reference name's size in bytes",
            name.len(),
            URI_BYTES_MAX,
        )?;

        // Load the document as a subschema, with its name as the base URI.
        loader.path = vec![format!("{}#", excerpt(name))];
        let name = uri::join("", uri::split_fragment(name).resource);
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

    // A dependency can also be found by its name relative to the root schema's `$id`.
    for (name, &id) in &names {
        let absolute = uri::join(&loader.sources[ROOT].scope.base, name);
        loader.resources.entry(absolute.into()).or_insert(id);
    }

    // Resolve the references. This can add nodes, so the end of the loop is not known in advance.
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

/// The JSON from which a node was loaded, and the scope inside it.
#[derive(Clone)]
struct Source<'a> {
    value: &'a Value,
    scope: Scope,
}

/// A subschema in a keyword's value.
struct Child<'a> {
    /// The member's name if the keyword's value is an object of subschemas, and otherwise empty.
    name: &'a str,
    id: NodeId,
}

/// The subschemas under each keyword.
type Children<'a> = BTreeMap<&'a str, Vec<Child<'a>>>;

struct Loader<'a> {
    nodes: Vec<Node>,
    /// The JSON and scope of each node.
    sources: Vec<Source<'a>>,
    /// The node of each JSON value that has been loaded, by the value's address.
    loaded: HashMap<*const Value, NodeId>,
    /// The node of each base URI.
    resources: HashMap<Rc<str>, NodeId>,
    /// The node of each anchor, by base URI and anchor name.
    anchors: HashMap<(Rc<str>, String), NodeId>,
    /// The compiled patterns by their text, so that each is compiled once.
    patterns: HashMap<String, Arc<Pattern>>,
    pattern_memory: Budget,
    keyword_bytes: Budget,
    /// The place of the current subschema, for errors.
    path: Vec<String>,
}

impl<'a> Loader<'a> {
    /// Returns the node of `value`. If it is new, loads it and the subschemas inside it.
    fn subschema(&mut self, value: &'a Value, outer: &Scope) -> Result<NodeId, SchemaError> {
        let id = self.nodes.len();
        if let Some(known) = self.loaded.get(&std::ptr::from_ref(value)) {
            return Ok(*known);
        }

        // Reserve the node before loading its children, so that the root is node 0.
        check_limit("the number of subschemas", id + 1, SUBSCHEMAS_MAX)?;
        self.loaded.insert(value, id);
        self.nodes.push(Node::default());
        let scope = self.enter(value, id, outer)?;
        self.sources.push(Source {
            value,
            scope: scope.clone(),
        });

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
            let uri::Reference { resource, fragment } = uri::split_fragment(uri);
            if !resource.is_empty() {
                base = uri::join(&base, resource).into();
                check_limit("an $id's size in bytes", base.len(), URI_BYTES_MAX)?;
            }

            // Older drafts declare an anchor as the fragment of the `$id`.
            anchors.push(fragment);
        }

        // If a URI or an anchor is declared twice, the first declaration wins.
        self.resources.entry(base.clone()).or_insert(id);
        for anchor in anchors {
            self.anchors.entry((base.clone(), anchor)).or_insert(id);
        }
        Ok(Scope { base, draft })
    }

    /// Loads the subschemas in a keyword's value into `found`, and returns the value with `{}` in
    /// their place.
    fn keyword(
        &mut self,
        keyword: &str,
        value: &'a Value,
        scope: &Scope,
        found: &mut Vec<Child<'a>>,
    ) -> Result<Value, SchemaError> {
        let placeholder = || Value::Object(Map::new());
        match (layout(keyword, scope.draft), value) {
            (Layout::List | Layout::OneOrList, Value::Array(items)) => {
                for (index, item) in items.iter().enumerate() {
                    self.path.push(format!("/{index}"));
                    let id = self.subschema(item, scope)?;
                    found.push(Child { name: "", id });
                    self.path.pop();
                }
                Ok(Value::Array(vec![placeholder(); items.len()]))
            }
            (Layout::One | Layout::OneOrList, _) => {
                let id = self.subschema(value, scope)?;
                found.push(Child { name: "", id });
                Ok(placeholder())
            }
            (Layout::Named, Value::Object(members)) => {
                let mut shallow = Map::new();
                for (name, member) in members {
                    // An array under `dependencies` lists property names, and is not a subschema.
                    if keyword == "dependencies" && member.is_array() {
                        shallow.insert(name.clone(), member.clone());
                        continue;
                    }
                    self.path.push(segment(name));
                    let id = self.subschema(member, scope)?;
                    found.push(Child { name, id });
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

        // Compute the node's fingerprint, a hash of its content. The keywords have only
        // placeholders for subschemas, so add the children's fingerprints.
        let mut hasher = DefaultHasher::new();
        (text, node.boolean, &scope.base).hash(&mut hasher);
        for child in children.values().flatten() {
            self.nodes[child.id].fingerprint.hash(&mut hasher);
        }
        node.fingerprint = hasher.finish();

        self.check_meta_schema(&node)?;
        if !node.is_only_reference() {
            set_subschemas(&mut node, children);
            set_constraints(&mut node);
            let pattern = node.keywords.get("pattern").and_then(Value::as_str);
            node.pattern = pattern.map(|text| self.pattern(text)).transpose()?;
            for child in children.get("patternProperties").into_iter().flatten() {
                node.pattern_properties
                    .push((self.pattern(child.name)?, child.id));
            }
        }
        self.nodes[id] = node;
        Ok(())
    }

    /// Validates a node's own keywords against the meta-schema of its draft.
    fn check_meta_schema(&self, node: &Node) -> Result<(), SchemaError> {
        let mut keywords = node.keywords.clone();
        // Leave out the keywords for which the meta-schema is too strict. Patterns are checked when
        // they are compiled, and names need not be URIs. Generators write repeated `enum` values,
        // and an empty `required`, which only draft 4 forbids.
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

    /// Resolves the references of one node. `names` has the root node of each document, by name.
    fn link(&mut self, id: NodeId, names: &BTreeMap<String, NodeId>) -> Result<(), SchemaError> {
        let Source { value, scope } = self.sources[id].clone();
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

            // A dynamic reference prefers the root schema's matching anchor.
            if keyword != "$ref" {
                target = self.outermost_anchor(target).unwrap_or(target);
            }
            self.nodes[id].references.push(target);
        }
        Ok(())
    }

    /// Returns the node to which `reference` points from the base URI `base`. `names` has the root
    /// node of each dependency.
    fn resolve(
        &mut self,
        reference: &str,
        base: &str,
        names: &BTreeMap<String, NodeId>,
    ) -> Result<NodeId, SchemaError> {
        // Find the document: by its absolute URI, or else by the name exactly as written.
        let uri::Reference { resource, fragment } = uri::split_fragment(reference);
        let absolute = uri::join(base, resource);
        let mut found = names
            .get(&absolute)
            .or_else(|| self.resources.get(absolute.as_str()));
        if found.is_none() && !resource.is_empty() {
            found = names.get(&uri::join("", resource));
        }
        let Some(&root) = found else {
            return Err(SchemaError::InvalidSchema(format!(
                "the $ref {} is not among the schema's references; register its target and add a \
                 reference named {}",
                quote(reference),
                quote(resource)
            )));
        };

        // Find the place in the document. The fragment is an anchor or a JSON Pointer.
        let missing = || {
            SchemaError::InvalidSchema(format!(
                "the target of the $ref {} does not exist",
                quote(reference)
            ))
        };
        let Source {
            value: document,
            scope,
        } = self.sources[root].clone();
        if !fragment.is_empty() && !fragment.starts_with('/') {
            return self
                .anchors
                .get(&(scope.base, fragment))
                .copied()
                .ok_or_else(missing);
        }

        // A pointer may lead to a value that has not been loaded as a subschema yet.
        self.path = vec![excerpt(reference)];
        self.subschema(document.pointer(&fragment).ok_or_else(missing)?, &scope)
    }

    /// Returns the subschema of the root schema that has the same dynamic or recursive anchor as
    /// `target`.
    fn outermost_anchor(&self, target: NodeId) -> Option<NodeId> {
        let keyword = |id: NodeId, name| self.nodes[id].keywords.get(name);
        let is_recursive_anchor = |id| keyword(id, "$recursiveAnchor") == Some(&Value::Bool(true));
        if is_recursive_anchor(target) && is_recursive_anchor(ROOT) {
            return Some(ROOT);
        }

        let anchor = keyword(target, "$dynamicAnchor")?
            .as_str()
            .filter(|name| name.len() <= URI_BYTES_MAX)?;
        let outer = *self
            .anchors
            .get(&(self.sources[ROOT].scope.base.clone(), anchor.to_owned()))?;
        keyword(outer, "$dynamicAnchor").map(|_| outer)
    }

    fn invalid(&self, suffix: &str, message: &str) -> SchemaError {
        SchemaError::InvalidSchema(format!("at {}{suffix}: {message}", self.path.concat()))
    }
}

/// Returns the draft that a `$schema` URI names.
fn draft_of(uri: &str) -> Option<Draft> {
    let (_scheme, path) = uri
        .trim_end_matches('#')
        .split_once("://json-schema.org/")?;
    match path.strip_suffix("/schema")? {
        "draft-04" => Some(Draft::Draft4),
        "draft-06" => Some(Draft::Draft6),
        "draft-07" => Some(Draft::Draft7),
        "draft/2019-09" => Some(Draft::Draft201909),
        "draft/2020-12" => Some(Draft::Draft202012),
        _ => None,
    }
}

/// The way in which a keyword's value contains subschemas.
enum Layout {
    /// The value is plain data, as for `minimum`.
    None,
    /// The value is a subschema, as for `not`.
    One,
    /// The value is an array of subschemas, as for `allOf`.
    List,
    /// The value is a subschema or an array of them, as for `items` before draft 2020-12.
    OneOrList,
    /// The value is an object whose members are subschemas, as for `properties`.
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

/// Stores each keyword's subschemas in the corresponding field of `node`.
fn set_subschemas(node: &mut Node, children: &Children<'_>) {
    let all = |keyword: &'static str| children.get(keyword).into_iter().flatten();
    let single = |keyword| all(keyword).next().map(|child| child.id);
    let list = |keyword| all(keyword).map(|child| child.id).collect::<Vec<_>>();
    let named = |keyword| all(keyword).map(|child| (child.name.to_owned(), child.id));

    // The keywords that apply to the value itself.
    node.all_of = list("allOf");
    node.any_of = list("anyOf");
    node.one_of = list("oneOf");
    node.not = single("not");
    node.condition = single("if");
    node.then = single("then");
    node.otherwise = single("else");

    // The keywords of objects.
    node.properties = named("properties").collect();
    node.additional_properties = single("additionalProperties");
    node.unevaluated_properties = single("unevaluatedProperties");
    node.property_names = single("propertyNames");
    for (name, id) in named("dependencies").chain(named("dependentSchemas")) {
        node.dependent_schemas.entry(name).or_default().push(id);
    }

    // The keywords of arrays. A tuple is `prefixItems` in draft 2020-12, and an array of `items`
    // before.
    node.contains = single("contains");
    node.unevaluated_items = single("unevaluatedItems");
    if single("prefixItems").is_some() {
        node.tuple = list("prefixItems");
        node.additional_items = single("items");
    } else if node.keywords.get("items").is_some_and(Value::is_array) {
        node.tuple = list("items");
        node.additional_items = single("additionalItems");
    } else {
        node.items = single("items");
    }
}

/// Parses the keywords without subschemas that this crate evaluates itself.
fn set_constraints(node: &mut Node) {
    // A keyword has no effect in the drafts before the one that introduced it.
    let get = |keyword, since| {
        if node.draft >= since {
            node.keywords.get(keyword)
        } else {
            None
        }
    };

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
    for keyword_value in dependencies {
        let Some(Value::Object(by_property)) = keyword_value else {
            continue;
        };
        for (name, names) in by_property {
            if names.is_array() {
                node.dependent_required
                    .entry(name.clone())
                    .or_default()
                    .extend(strings(names));
            }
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
