//! The console's tables. They are searched, sorted and paginated on the server, so that the browser
//! gets one page of any number of rows.
//!
//! A page builds all rows as [`Cell`]s and calls [`Table::render`]. The table's state is in the
//! URL, under its ID: for example, `topics.q=orders&topics.sort=-Size&topics.page=2`.

use std::cmp::Ordering;

use maud::{Html, html};

use super::{Tone, badge, bar, empty, form, format};
use crate::location::Location;

const PAGE_ROWS: usize = 50;
/// Tables with at most this many rows need no search field.
const UNSEARCHED_ROWS_MAX: usize = 5;
/// Further words of a search are ignored.
const SEARCH_WORDS_MAX: usize = 8;

/// A table cell: its HTML, and the text and number by which it is searched and sorted. A cell
/// without a number sorts before all numbers.
pub(crate) struct Cell {
    /// The lowercase text by which the cell is searched, and sorted among equal numbers.
    text: String,
    number: Option<f64>,
    is_numeric: bool,
    markup: Html,
}

impl Cell {
    /// Creates a cell that is searched and sorted as `text`.
    pub(crate) fn custom(text: &str, markup: Html) -> Self {
        Self {
            text: text.to_lowercase(),
            number: None,
            is_numeric: false,
            markup,
        }
    }

    pub(crate) fn text(text: &str) -> Self {
        Self::custom(
            text,
            html! { @if text.is_empty() { span.muted { (format::UNKNOWN) } } @else { (text) } },
        )
    }

    pub(crate) fn code(text: &str) -> Self {
        Self::custom(text, html! { span.mono { (text) } })
    }

    pub(crate) fn link(text: &str, to: &Location) -> Self {
        Self::custom(text, html! { a href=(to) { (text) } })
    }

    pub(crate) fn badge(text: &str, tone: Tone) -> Self {
        Self::custom(text, badge(text, tone))
    }

    pub(crate) fn actions(markup: Html) -> Self {
        Self::custom("", html! { div.row-actions { (markup) } })
    }

    pub(crate) fn number(value: Option<f64>, format: fn(f64) -> String) -> Self {
        Self::numeric(value, &value.map(format).unwrap_or_default())
    }

    pub(crate) fn integer(value: impl Into<Option<i64>>) -> Self {
        let value = value.into();
        Self::numeric(
            value.map(|value| value as f64),
            &value.map(format::integer).unwrap_or_default(),
        )
    }

    pub(crate) fn count(value: usize) -> Self {
        Self::integer(i64::try_from(value).ok())
    }

    fn numeric(number: Option<f64>, text: &str) -> Self {
        Self {
            text: String::new(),
            number,
            is_numeric: true,
            ..Self::text(text)
        }
    }

    /// Creates a cell for a numeric ID, which is searched as text but sorted as a number.
    pub(crate) fn id(id: i64, to: Option<&Location>) -> Self {
        let text = id.to_string();
        let cell = to.map_or_else(|| Self::text(&text), |to| Self::link(&text, to));
        Self {
            number: Some(id as f64),
            ..cell
        }
    }

    /// Creates a bar that shows how full something is.
    pub(crate) fn meter(ratio: Option<f64>) -> Self {
        let Some(value) = ratio else {
            return Self::text("");
        };
        let tone = match value {
            0.95.. => Tone::Bad,
            0.85.. => Tone::Warning,
            _ => Tone::Neutral,
        };
        Self {
            number: ratio,
            ..Self::custom(
                "",
                html! { div.meter { (bar(0.0, value, tone)) (format::percent(value)) } },
            )
        }
    }

    fn compare(&self, other: &Self) -> Ordering {
        let by_number = self
            .number
            .unwrap_or(f64::MIN)
            .total_cmp(&other.number.unwrap_or(f64::MIN));
        by_number.then_with(|| self.text.cmp(&other.text))
    }
}

/// A table whose search text, order and page are in the URL.
pub(crate) struct Table<'a> {
    /// A name that is unique on the page. It prefixes the URL parameters.
    pub(crate) id: &'a str,
    /// The column titles. A column without a title is not sortable.
    pub(crate) columns: &'a [&'a str],
    /// The title of the column to sort by if the URL names none. A leading `-` reverses the order.
    pub(crate) order: &'a str,
    /// The message for a table without rows.
    pub(crate) if_empty: &'a str,
}

impl Table<'_> {
    /// Renders the page of `rows` that the URL selects, after searching and sorting them.
    pub(crate) fn render(&self, location: &Location, mut rows: Vec<Vec<Cell>>) -> Html {
        if rows.is_empty() {
            return empty(self.if_empty);
        }

        let [search_key, sort_key, page_key] =
            ["q", "sort", "page"].map(|key| format!("{}.{key}", self.id));
        let is_numeric: Vec<bool> = rows[0].iter().map(|cell| cell.is_numeric).collect();

        // Keep the rows that contain every word of the search.
        let search = location.get(&search_key);
        let is_searchable = rows.len() > UNSEARCHED_ROWS_MAX || search.is_some();
        if let Some(search) = search.map(str::to_lowercase) {
            let words: Vec<_> = search.split_whitespace().take(SEARCH_WORDS_MAX).collect();
            rows.retain(|row| {
                words
                    .iter()
                    .all(|word| row.iter().any(|cell| cell.text.contains(word)))
            });
        }

        // Sort by the column that the URL names, or else in the table's default order.
        let order = location.get(&sort_key).unwrap_or(self.order);
        let (sorted, is_descending) = order
            .strip_prefix('-')
            .map_or((order, false), |title| (title, true));
        if let Some(column) = self.columns.iter().position(|title| *title == sorted) {
            rows.sort_by(|a, b| {
                if is_descending {
                    b[column].compare(&a[column])
                } else {
                    a[column].compare(&b[column])
                }
            });
        }

        let pages = rows.len().div_ceil(PAGE_ROWS).max(1);
        let page = location
            .get(&page_key)
            .and_then(|page| page.parse().ok())
            .unwrap_or(1)
            .clamp(1, pages);

        // A heading links to the first page, sorted by its column. Numbers descend at first and
        // text ascends, and a second click reverses the order.
        let first_page = location.clone().without(&page_key);
        let heading = |title: &str, is_numeric: bool| {
            let is_sorted = title == sorted;
            let direction = if is_descending {
                "descending"
            } else {
                "ascending"
            };
            let next_descends = if is_sorted {
                !is_descending
            } else {
                is_numeric
            };
            let next = first_page.clone().with(
                &sort_key,
                format!("{}{title}", if next_descends { "-" } else { "" }),
            );
            html! {
                th.number[is_numeric] scope="col" aria-sort=[is_sorted.then_some(direction)] {
                    @if title.is_empty() { span.unseen { "Actions" } } @else { a href=(next) { (title) } }
                }
            }
        };

        html! {
            @if is_searchable {
                form.search action=(Location::new(&location.path)) data-search=(self.id) {
                    @for (name, value) in &first_page.clone().without(&search_key).params { (form::hidden(name, value)) }
                    input type="search" name=(search_key) value=[search] placeholder="Search" aria-label="Search" autocomplete="off";
                }
            }
            div data-rows=(self.id) {
                div.scroll { table.labelled {
                    thead { tr {
                        @for (title, is_numeric) in self.columns.iter().zip(&is_numeric) {
                            (heading(title, *is_numeric))
                        }
                    } }
                    tbody {
                        @for row in rows.iter().skip((page - 1) * PAGE_ROWS).take(PAGE_ROWS) {
                            // On a phone, the stylesheet shows each cell's label above its value.
                            tr { @for (cell, title) in row.iter().zip(self.columns) { td.number[cell.is_numeric] data-label=(title) { (cell.markup) } } }
                        }
                    }
                } }
                @if rows.is_empty() { (empty("Nothing matches this search.")) }
                @if pages > 1 { (pagination(location, &page_key, page, rows.len())) }
            }
        }
    }
}

/// Renders the range of rows shown, and links to other pages. `page` counts from 1.
fn pagination(location: &Location, key: &str, page: usize, rows: usize) -> Html {
    let pages = rows.div_ceil(PAGE_ROWS);
    let links = [
        ("First", 1),
        ("Previous", page - 1),
        ("Next", page + 1),
        ("Last", pages),
    ];
    html! {
        div.pagination {
            span.muted { (format::count((page - 1) * PAGE_ROWS + 1)) "–" (format::count(rows.min(page * PAGE_ROWS))) " of " (format::count(rows)) }
            @for (label, to) in links {
                @if to != page && (1..=pages).contains(&to) {
                    a.button href=(location.clone().with(key, to)) { (label) }
                } @else {
                    button type="button" disabled { (label) }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(query: &str) -> String {
        let table = Table {
            id: "t",
            columns: &["Name", "Size"],
            order: "Name",
            if_empty: "",
        };
        let rows =
            (0..10_000).map(|index| vec![Cell::text(&format!("<row{index}>")), Cell::count(index)]);
        table
            .render(
                &Location::new("/").with_form(query.as_bytes()),
                rows.collect(),
            )
            .into_string()
    }

    #[test]
    fn sorts_searches_and_paginates_ten_thousand_rows() {
        let largest = render("t.sort=-Size");
        assert_eq!(largest.matches("&lt;row").count(), PAGE_ROWS);
        assert!(largest.find("row9999").unwrap() < largest.find("row9950").unwrap());
        assert!(render("t.sort=Size&t.page=999999").contains("9,951–10,000 of 10,000"));
        assert_eq!(render("t.q=ROW777").matches("&lt;row").count(), 11);
        assert!(render("t.q=none&t.sort=none&t.page=0").contains("Nothing matches"));
    }
}
