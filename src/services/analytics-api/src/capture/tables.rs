//! The selection of a capture's tables, and the names of their topics.

use regex::Regex;
use serde::{Deserialize, Serialize};

use super::pattern::{PatternList, RuleError, whole_name_regex};
use crate::CdcSpec;

/// PostgreSQL's own tables, which no pattern selects.
const POSTGRES_INTERNAL_TABLES: &[&str] = &["pg_*.*", "information_schema.*"];
/// MySQL's own tables, and the temporary copies of pt-online-schema-change, gh-ost and LHM. A copy
/// has the columns that are masked in its original. No pattern selects these tables.
const MYSQL_INTERNAL_TABLES: &[&str] = &[
    r"/(mysql|sys|information_schema|performance_schema)\..*/",
    r"/[^.]*\.(_.*_(new|old|gho|ghc|del)|lhm[an]_.*)/",
];

/// A rule that renames topics, like Kafka Connect's `RegexRouter`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Route {
    /// A regular expression that must match the whole name of a topic.
    pub from: String,
    /// The new name, in which `$1` stands for the first group of `from`.
    pub to: String,
    /// If it is set, the records' schemas are named after the new topic too, as with Debezium's
    /// `ByLogicalTableRouter`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub logical_table: Option<LogicalTable>,
}

/// How a topic that has several tables, such as shards, keeps their keys apart.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogicalTable {
    /// The name of a field that is added to each key. Its value is the topic's name before the
    /// route.
    pub key_field: Option<String>,
    /// A regular expression. If it matches that name, the field's value is `key_to` instead.
    pub key_from: Option<String>,
    /// The replacement for `key_from`.
    pub key_to: String,
}

/// The destination of a table's records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableRoute {
    /// The topic.
    pub topic: String,
    /// The start of the names of the records' schemas.
    pub schema_prefix: String,
    /// The fields to add to each key, by their names.
    pub key_fields: Vec<(String, String)>,
}

/// A regular expression with its replacement.
#[derive(Debug, Clone)]
struct Substitution {
    regex: Regex,
    /// The replacement, in the syntax of the `regex` crate.
    replacement: String,
}

impl Substitution {
    /// Compiles a replacement in Java's syntax, in which `$1_a` is a group and then `_a`.
    fn new(expression: &str, java_replacement: &str) -> Result<Self, RuleError> {
        let regex = whole_name_regex(expression, false)?;

        let mut parts = java_replacement.split('$');
        let mut replacement = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let mut rest = part.chars();
            let group = rest.next().and_then(|digit| digit.to_digit(10));
            let Some(group) = group.filter(|group| (*group as usize) < regex.captures_len()) else {
                return Err(RuleError::Group {
                    replacement: java_replacement.to_owned(),
                    expression: expression.to_owned(),
                });
            };
            replacement += &format!("${{{group}}}{}", rest.as_str());
        }

        // In Java, a backslash only escapes the character after it.
        let replacement = replacement.replace('\\', "");
        Ok(Self { regex, replacement })
    }

    /// Returns the replacement of a name, if the expression matches.
    fn apply(&self, name: &str) -> Option<String> {
        let mut replaced = String::new();
        let groups = self.regex.captures(name)?;
        groups.expand(&self.replacement, &mut replaced);
        Some(replaced)
    }
}

#[derive(Debug, Clone)]
struct CompiledRoute {
    topic: Substitution,
    logical_table: Option<LogicalTable>,
    key_value: Option<Substitution>,
}

impl CompiledRoute {
    fn new(route: &Route) -> Result<Self, RuleError> {
        let mut key_value = None;
        if let Some(logical) = &route.logical_table
            && let Some(key_from) = &logical.key_from
        {
            key_value = Some(Substitution::new(key_from, &logical.key_to)?);
        }
        Ok(Self {
            topic: Substitution::new(&route.from, &route.to)?,
            logical_table: route.logical_table.clone(),
            key_value,
        })
    }

    fn apply(&self, route: &mut TableRoute) {
        let Some(renamed) = self.topic.apply(&route.topic) else {
            return;
        };
        let previous = std::mem::replace(&mut route.topic, valid_topic_name(&renamed));

        let Some(logical) = &self.logical_table else {
            return;
        };
        route.schema_prefix.clone_from(&route.topic);
        if let Some(field) = &logical.key_field {
            let key_value = self.key_value.as_ref();
            let replaced = key_value.and_then(|substitution| substitution.apply(&previous));
            let value = replaced.unwrap_or(previous);
            route.key_fields.push((field.clone(), value));
        }
    }
}

/// Replaces the characters that a topic's name cannot have with `_`, as Debezium does.
fn valid_topic_name(name: &str) -> String {
    let is_invalid =
        |character: char| !character.is_ascii_alphanumeric() && !".-".contains(character);
    name.replace(is_invalid, "_")
}

/// The compiled rules that select a capture's tables and name their topics. A table's name is
/// `SCHEMA.TABLE` without quotes.
///
/// ```
/// use tailwater_analytics_api::{CdcSpec, TableRules};
///
/// let spec: CdcSpec =
///     serde_json::from_str(r#"{"tables": ["public.*"], "exclude_tables": ["*_tmp"]}"#)?;
/// let rules = TableRules::new("shop", &spec)?;
/// assert!(rules.selects("public.orders"));
/// assert!(!rules.selects("public.orders_tmp"));
/// assert_eq!(rules.topic("public.orders"), "shop.public.orders");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
pub struct TableRules {
    topic_prefix: String,
    tables: PatternList,
    excluded_tables: PatternList,
    schemas: PatternList,
    excluded_schemas: PatternList,
    internal_tables: PatternList,
    routes: Vec<CompiledRoute>,
}

impl TableRules {
    /// Compiles the rules of the capture named `job`.
    ///
    /// # Errors
    /// A regular expression or a replacement is invalid.
    pub fn new(job: &str, spec: &CdcSpec) -> Result<Self, RuleError> {
        let internal_tables = match spec.mysql {
            _ if !spec.has_table_patterns() => &[],
            Some(_) => MYSQL_INTERNAL_TABLES,
            None => POSTGRES_INTERNAL_TABLES,
        };
        let internal_tables = Vec::from_iter(internal_tables.iter().map(ToString::to_string));
        let routes = spec.routes.iter().map(CompiledRoute::new);

        Ok(Self {
            topic_prefix: spec.topic_prefix(job).to_owned(),
            tables: PatternList::new(&spec.tables)?,
            excluded_tables: PatternList::new(&spec.exclude_tables)?,
            schemas: PatternList::new(&spec.schemas)?,
            excluded_schemas: PatternList::new(&spec.exclude_schemas)?,
            internal_tables: PatternList::new(&internal_tables)?,
            routes: routes.collect::<Result<_, _>>()?,
        })
    }

    /// Returns whether a table is captured.
    #[must_use]
    pub fn selects(&self, table: &str) -> bool {
        let is_listed = if self.internal_tables.matches(table) {
            self.tables.names().any(|name| name == table)
        } else {
            self.tables.matches(table)
        };
        is_listed && !self.excludes(table)
    }

    /// Returns whether a table is left out even if the setting `tables` lists it.
    #[must_use]
    pub fn excludes(&self, table: &str) -> bool {
        let schema = table.split('.').next().unwrap_or_default();
        self.excluded_tables.matches(table)
            || self.excluded_schemas.matches(schema)
            || !self.schemas.includes(schema)
    }

    /// Returns the captured tables that the settings name without a pattern. These tables must
    /// exist when the job is created.
    pub fn named_tables(&self) -> impl Iterator<Item = &str> {
        self.tables.names().filter(|table| !self.excludes(table))
    }

    /// Returns the destination of a table's records.
    #[must_use]
    pub fn route(&self, table: &str) -> TableRoute {
        let topic = valid_topic_name(&format!("{}.{table}", self.topic_prefix));
        let mut route = TableRoute {
            schema_prefix: topic.clone(),
            topic,
            key_fields: Vec::new(),
        };
        for rule in &self.routes {
            rule.apply(&mut route);
        }
        route
    }

    /// Returns the topic of a table.
    #[must_use]
    pub fn topic(&self, table: &str) -> String {
        self.route(table).topic
    }

    /// Returns whether a topic's name shows that it belongs to a selected table. A topic that a
    /// route has renamed is not recognized.
    #[must_use]
    pub fn is_topic_of_selected_table(&self, topic: &str) -> bool {
        let without_prefix = topic.strip_prefix(&self.topic_prefix);
        let table = without_prefix.and_then(|rest| rest.strip_prefix('.'));
        table.is_some_and(|table| self.selects(table) && self.topic(table) == topic)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn rules(spec: Value) -> Result<TableRules, RuleError> {
        TableRules::new("shop", &serde_json::from_value(spec).unwrap())
    }

    #[test]
    fn table_must_pass_all_lists() {
        let rules = rules(json!({
            "tables": ["*.orders", "audit.log", "a.items"],
            "schemas": ["a*"],
            "exclude_schemas": ["audit"],
            "exclude_tables": ["a2.*"],
        }))
        .unwrap();

        assert!(rules.selects("a1.orders"));
        for table in ["b.orders", "audit.orders", "a2.orders", "a1.items"] {
            assert!(!rules.selects(table), "{table}");
        }
        assert_eq!(Vec::from_iter(rules.named_tables()), ["a.items"]);
    }

    #[test]
    fn internal_table_is_selected_only_by_its_name() {
        let rules = rules(json!({"mysql": "", "tables": ["*.*", "a._b_old"]})).unwrap();

        assert!(rules.selects("a._b_old") && rules.selects("a.b_new"));
        for table in ["mysql.user", "a._users_new", "a._users_gho"] {
            assert!(!rules.selects(table), "{table}");
        }
    }

    #[test]
    fn routes_apply_in_order() {
        let rules = rules(json!({
            "tables": ["*.*"],
            "topic_prefix": "db",
            "routes": [
                {"from": r"(.*)_shard\d", "to": "$1_all", "logical_table": {
                    "key_field": "shard", "key_from": r".*(\d)", "key_to": "$1",
                }},
                {"from": r"db\.public\.(.*)", "to": "$1"},
            ],
        }))
        .unwrap();

        let expected = TableRoute {
            topic: "users_all".to_owned(),
            schema_prefix: "db.public.users_all".to_owned(),
            key_fields: vec![("shard".to_owned(), "7".to_owned())],
        };
        assert_eq!(rules.route("public.users_shard7"), expected);
        assert_eq!(rules.topic("other.a b"), "db.other.a_b");
        assert!(rules.is_topic_of_selected_table("db.other.a"));
        assert!(!rules.is_topic_of_selected_table("db.public.a"));
    }

    #[test]
    fn rejects_a_replacement_with_an_unknown_group() {
        let spec = json!({"tables": ["a.b"], "routes": [{"from": "(.*)", "to": "$2"}]});
        assert!(matches!(rules(spec), Err(RuleError::Group { .. })));
    }
}
