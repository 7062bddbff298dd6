//! The description by which a dataflow recognizes its own state.

use crate::Dataflow;

/// The version of the operators' keys and values.
const STATE_VERSION: u32 = 3;

impl Dataflow {
    /// Describes the stored state. That of a dataflow with another description must not be used.
    #[must_use]
    pub fn layout(&self) -> String {
        let mut layout = format!("{STATE_VERSION} {:?} {}", self.key, self.origins.len());
        for node in &self.nodes {
            let has_watermark = node.watermark.is_some();
            layout += &format!(" ({} {} {has_watermark}", node.name, node.input_count);
            for field in node.schema.fields() {
                layout += &format!(" {} {},", field.name(), field.data_type());
            }
            layout += ")";
        }
        layout
    }
}
