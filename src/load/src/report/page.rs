//! A document that is built as Markdown and as self-contained HTML at the same time.

use comfy_table::{Table, presets};

const STYLE: &str = "body{font:15px/1.5 sans-serif;max-width:70em;margin:2em auto;padding:0 \
                     1em;color:#222}table{border-collapse:collapse;font-size:13px;display:block;\
                     overflow-x:auto;margin:1em 0}td,th{border-bottom:1px solid #ddd;padding:.3em \
                     .6em;text-align:left;vertical-align:top}pre{overflow-x:auto}\
                     svg{max-width:60em;width:100%}";

/// Escapes text for HTML and SVG.
pub fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

fn element(tag: &str, text: &str) -> String {
    format!("<{tag}>{}</{tag}>", escape(text))
}

/// A document in both formats. Only the HTML has charts.
pub struct Page {
    /// The Markdown so far.
    pub markdown: String,
    /// The HTML so far, to which a chart's SVG can be appended.
    pub html: String,
}

impl Page {
    /// Starts a document.
    pub fn new(title: &str) -> Self {
        let head = element("title", title);
        let heading = element("h1", title);
        Self {
            markdown: format!("# {title}\n"),
            html: format!(
                "<!doctype html><html lang=\"en\"><meta \
                 charset=\"utf-8\">{head}<style>{STYLE}</style>{heading}"
            ),
        }
    }

    /// Appends a heading.
    pub fn heading(&mut self, text: &str) {
        self.markdown += &format!("\n## {text}\n");
        self.html += &element("h2", text);
    }

    /// Appends a paragraph.
    pub fn text(&mut self, text: &str) {
        self.markdown += &format!("\n{text}\n");
        self.html += &element("p", text);
    }

    /// Appends text whose lines are kept as they are.
    pub fn preformatted(&mut self, text: &str) {
        self.markdown += &format!("\n```\n{text}```\n");
        self.html += &element("pre", text);
    }

    /// Appends a table without its empty columns, unless it has no rows.
    pub fn table(&mut self, head: &[&str], rows: &[Vec<String>]) {
        if rows.is_empty() {
            return;
        }

        let is_used = |column: &usize| rows.iter().any(|row| !row[*column].is_empty());
        let columns = (0..head.len()).filter(is_used);
        let head = columns.clone().map(|column| head[column]);

        let mut table = Table::new();
        table
            .load_style(presets::ASCII_MARKDOWN)
            .set_header(head.clone());
        self.html += "<table><tr>";
        self.html.extend(head.map(|cell| element("th", cell)));

        for row in rows {
            let cells = columns.clone().map(|column| &row[column]);
            table.add_row(cells.clone());
            self.html += "<tr>";
            self.html.extend(cells.map(|cell| element("td", cell)));
        }
        self.html += "</table>";
        self.markdown += &format!("\n{table}\n");
    }
}
