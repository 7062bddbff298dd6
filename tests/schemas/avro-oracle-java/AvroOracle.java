import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import com.fasterxml.jackson.databind.node.TextNode;
import java.io.Writer;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Random;
import java.util.function.Consumer;
import org.apache.avro.Schema;
import org.apache.avro.SchemaCompatibility;

/** Writes random schema pairs with Apache Avro's results, one JSON object per line. Arguments: pairs, seed, file. */
public class AvroOracle {
  static final ObjectMapper JSON = new ObjectMapper();
  static final String[] PRIMITIVES = {"null", "boolean", "int", "long", "float", "double", "bytes", "string"};
  static final String[] NAMESPACES = {"a", "a.b", "c"};
  static final String[] VALUES = {
    "null", "true", "-3", "9007199254740993", "1.5", "1e10", "0.00012", "2.50", "[1,[]]", "{\"z\":1,\"a\":{}}",
    "\"text\"", "\"\\u001f\\n\\\"/*\\u00e9\\u007f\\\\\""
  };

  final Random random;
  /** The names in the schema that is being generated, for references and aliases. */
  final List<String> names = new ArrayList<>();

  AvroOracle(long seed) {
    random = new Random(seed);
  }

  public static void main(String[] args) throws Exception {
    AvroOracle oracle = new AvroOracle(Long.parseLong(args[1]));
    try (Writer out = Files.newBufferedWriter(Path.of(args[2]))) {
      for (int left = Integer.parseInt(args[0]); left > 0; ) {
        ObjectNode line = oracle.pair();
        if (line.get("reader").has("shadowed") || line.get("writer").has("shadowed")) continue;
        out.write(line + "\n");
        if (line.has("incompatibilities") || line.has("ambiguous")) left--;
      }
    }
  }

  ObjectNode pair() {
    names.clear();
    JsonNode original = chance(75) ? record(3, "") : type(3, "");
    ArrayNode holder = JSON.createArrayNode().add(original.deepCopy());
    for (int count = 1 + random.nextInt(4); count > 0; count--) {
      List<Site> sites = new ArrayList<>();
      collect(holder.get(0), node -> holder.set(0, node), sites);
      mutate(sites.get(random.nextInt(sites.size())));
    }
    boolean swap = chance(40);
    ObjectNode line = JSON.createObjectNode();
    Schema reader = parse(swap ? original : holder.get(0), line.putObject("reader"));
    Schema writer = parse(swap ? holder.get(0) : original, line.putObject("writer"));
    if (reader == null || writer == null) return line;
    try {
      var result = SchemaCompatibility.checkReaderWriterCompatibility(reader, writer).getResult();
      ArrayNode found = line.putArray("incompatibilities");
      for (var one : result.getIncompatibilities()) {
        found.addObject().put("kind", one.getType().name()).put("path", one.getLocation());
      }
    } catch (RuntimeException e) {
      if (!String.valueOf(e.getMessage()).contains("matches multiple fields")) throw e;
      // Avro also throws for a union's branch with another name, which would never read the record. Leave that out.
      if (!hasAmbiguousField(reader, writer)) return pair();
      line.put("ambiguous", true);
    }
    return line;
  }

  /** Returns whether a reader's field matches several fields of a writer's record with a matching name. */
  static boolean hasAmbiguousField(Schema reader, Schema writer) {
    for (Schema one : records(reader)) {
      for (Schema other : records(writer)) {
        if (!SchemaCompatibility.schemaNameEquals(one, other)) continue;
        try {
          one.getFields().forEach(field -> SchemaCompatibility.lookupWriterField(other, field));
        } catch (RuntimeException ambiguous) {
          return true;
        }
      }
    }
    return false;
  }

  static List<Schema> records(Schema schema) {
    Schema.Parser parser = new Schema.Parser().setValidateDefaults(false);
    parser.parse(schema.toString());
    return parser.getTypes().values().stream().filter(type -> type.getType() == Schema.Type.RECORD).toList();
  }

  static Schema parse(JsonNode json, ObjectNode result) {
    result.put("text", json.toString());
    Schema.Parser parser = new Schema.Parser().setValidateDefaults(false);
    Schema schema;
    try {
      schema = parser.parse(json.toString());
    } catch (RuntimeException e) {
      result.put("error", e.toString());
      return null;
    }
    result.put("canonical", schema.toString());
    // Inside record a.T, Avro 1.12 resolves "T" to a type T without a namespace if there is one. The specification
    // says a.T, so such schemas are left out.
    var types = parser.getTypes();
    for (Schema type : types.values()) {
      boolean isQualifiedRecord = type.getType() == Schema.Type.RECORD && type.getNamespace() != null;
      if (isQualifiedRecord && types.containsKey(type.getName())) result.put("shadowed", true);
    }
    return schema;
  }

  JsonNode type(int depth, String namespace) {
    switch (random.nextInt(depth > 0 ? 14 : 7)) {
      case 0: return decorate(object("type", pick(PRIMITIVES)).put("logicalType", pick("date", "uuid", "decimal", "x")));
      case 1: return reference(namespace);
      case 2: return enumeration(namespace);
      case 3: return named("fixed", namespace).put("size", random.nextInt(3));
      case 7: return decorate(object("type", "array").set("items", type(depth - 1, namespace)));
      case 8: return decorate(object("type", "map").set("values", type(depth - 1, namespace)));
      case 9: case 10: return record(depth, namespace);
      case 11: return JSON.createArrayNode().add("null").add(reference(namespace));
      case 12: case 13:
        ArrayNode union = JSON.createArrayNode();
        for (int count = random.nextInt(5); count > 0; count--) addBranch(union, type(depth - 1, namespace));
        return union;
      default: return new TextNode(pick(PRIMITIVES));
    }
  }

  /** Mostly avoids the branches that make a union invalid. */
  void addBranch(ArrayNode union, JsonNode branch) {
    boolean valid = !branch.isArray();
    for (JsonNode other : union) valid &= !unionKey(other).equals(unionKey(branch));
    if (valid || chance(2)) union.insert(random.nextInt(union.size() + 1), branch);
  }

  static String unionKey(JsonNode type) {
    return type.has("name") ? type.path("namespace") + "." + type.get("name") : (type.has("type") ? type.get("type") : type).asText();
  }

  JsonNode reference(String namespace) {
    if (names.isEmpty()) return new TextNode("string");
    String full = names.get(random.nextInt(names.size()));
    return new TextNode(namespaceOf(full).equals(namespace) && chance(50) ? simpleName(full) : full);
  }

  /** Starts a named type. Types in different namespaces often share a simple name, which Avro treats as a match. */
  ObjectNode named(String keyword, String enclosing) {
    String namespace = chance(55) ? enclosing : chance(15) ? "" : pick(NAMESPACES);
    String simple = (namespace.isEmpty() ? "N" : "T") + random.nextInt(4);
    while (names.contains(fullName(namespace, simple))) simple += "x";
    ObjectNode type = object("type", keyword).put("name", simple);
    if (!namespace.isEmpty() && chance(25)) type.put("name", fullName(namespace, simple));
    else if (!namespace.equals(enclosing) || chance(20)) type.put("namespace", namespace);
    if (chance(15)) type.putArray("aliases").add("T" + random.nextInt(4)).add(pick(NAMESPACES) + ".T" + random.nextInt(4));
    names.add(fullName(namespace, simple));
    return decorate(type);
  }

  ObjectNode enumeration(String enclosing) {
    ObjectNode type = named("enum", enclosing);
    ArrayNode symbols = type.putArray("symbols").add("A");
    for (String symbol : List.of("B", "C", "D")) if (chance(50)) symbols.add(symbol);
    return chance(30) ? type.put("default", "A") : type;
  }

  ObjectNode record(int depth, String enclosing) {
    ObjectNode type = named(chance(5) ? "error" : "record", enclosing);
    String namespace = namespaceOf(names.get(names.size() - 1));
    ArrayNode fields = type.putArray("fields");
    for (int count = random.nextInt(5); count > 0; count--) fields.add(field("f" + count, depth - 1, namespace));
    return type;
  }

  ObjectNode field(String name, int depth, String namespace) {
    ObjectNode field = decorate(object("name", name)).set("type", type(depth, namespace));
    if (chance(40)) field.set("default", value());
    if (chance(10)) field.put("order", pick("ascending", "DESCENDING", "ignore"));
    if (chance(8)) field.putArray("aliases").add("old").add("g" + random.nextInt(9));
    return field;
  }

  ObjectNode decorate(ObjectNode node) {
    while (chance(20)) node.set(pick("doc", "zone", "connect.name", "precision", "scale"), value());
    return node;
  }

  /** A place in a schema that holds a type. */
  record Site(JsonNode type, Consumer<JsonNode> replace) {}

  static void collect(JsonNode type, Consumer<JsonNode> replace, List<Site> sites) {
    sites.add(new Site(type, replace));
    if (type instanceof ArrayNode union) {
      for (int i = 0; i < union.size(); i++) {
        int index = i;
        collect(union.get(i), node -> union.set(index, node), sites);
      }
    }
    for (String key : List.of("items", "values")) {
      if (type.has(key)) collect(type.get(key), node -> ((ObjectNode) type).set(key, node), sites);
    }
    for (JsonNode field : type.path("fields")) {
      collect(field.get("type"), node -> ((ObjectNode) field).set("type", node), sites);
    }
  }

  void mutate(Site site) {
    JsonNode type = site.type();
    if (chance(8)) {
      site.replace().accept(type(1, pick(NAMESPACES)));
    } else if (type instanceof ArrayNode union) {
      if (union.isEmpty() || chance(50)) addBranch(union, type(1, pick(NAMESPACES)));
      else if (chance(60)) union.remove(random.nextInt(union.size()));
      else site.replace().accept(union.get(random.nextInt(union.size())));
    } else if (chance(15)) {
      site.replace().accept(JSON.createArrayNode().add(pick(PRIMITIVES)).add(type));
    } else if (type.has("name")) {
      mutateNamed((ObjectNode) type);
    } else if (type.isTextual()) {
      site.replace().accept(new TextNode(chance(60) ? pick("int", "long", "float", "double") : pick(PRIMITIVES)));
    }
  }

  void mutateNamed(ObjectNode type) {
    if (chance(25)) {
      String old = type.get("name").asText();
      if (chance(30)) type.put("namespace", pick(NAMESPACES));
      if (chance(80)) type.put("name", "Renamed" + random.nextInt(100));
      if (chance(60)) type.putArray("aliases").add(old);
    } else if (type.has("size")) {
      type.put("size", random.nextInt(4) - (chance(3) ? 4 : 0));
    } else if (type.get("symbols") instanceof ArrayNode symbols) {
      if (chance(25)) type.put("default", "A");
      else if (chance(50)) symbols.add("E" + random.nextInt(9));
      else symbols.remove(symbols.size() - 1);
    } else {
      mutateFields((ArrayNode) type.get("fields"));
    }
  }

  void mutateFields(ArrayNode fields) {
    if (fields.isEmpty() || chance(30)) {
      fields.add(field("g" + random.nextInt(9), 1, pick(NAMESPACES)));
      return;
    }
    int index = random.nextInt(fields.size());
    ObjectNode field = (ObjectNode) fields.get(index);
    switch (random.nextInt(4)) {
      case 0 -> fields.remove(index);
      case 1 -> field.remove("default");
      case 2 -> {
        if (chance(70)) field.putArray("aliases").add(field.get("name"));
        field.put("name", chance(3) ? "not-a-name" : "h" + random.nextInt(9));
      }
      default -> {
        // Reordering also turns references into forward references.
        List<JsonNode> shuffled = new ArrayList<>();
        fields.forEach(shuffled::add);
        Collections.shuffle(shuffled, random);
        fields.removeAll().addAll(shuffled);
      }
    }
  }

  JsonNode value() {
    try {
      return JSON.readTree(pick(VALUES));
    } catch (Exception e) {
      throw new IllegalStateException(e);
    }
  }

  static ObjectNode object(String key, String value) {
    return JSON.createObjectNode().put(key, value);
  }

  static String fullName(String namespace, String simple) {
    return namespace.isEmpty() ? simple : namespace + "." + simple;
  }

  static String namespaceOf(String full) {
    return full.substring(0, Math.max(0, full.lastIndexOf('.')));
  }

  static String simpleName(String full) {
    return full.substring(full.lastIndexOf('.') + 1);
  }

  boolean chance(int percent) {
    return random.nextInt(100) < percent;
  }

  String pick(String... choices) {
    return choices[random.nextInt(choices.length)];
  }
}
