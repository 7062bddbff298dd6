// Draws a page's `mermaid` code blocks, which GitHub draws by itself. Mermaid has 2.7 MB, so only
// the pages with a diagram load it. tests/book/preprocessor.py installs it.
(() => {
  const DARK_THEMES = ["coal", "navy", "ayu"];
  const diagrams = [...document.querySelectorAll("code.language-mermaid")].map((code) => {
    const figure = document.createElement("figure");
    figure.className = "diagram";
    code.parentElement.replaceWith(figure);
    return { figure, source: code.textContent };
  });
  if (diagrams.length === 0) return;

  let drawnTheme;
  async function draw() {
    const isDark = DARK_THEMES.some((name) => document.documentElement.classList.contains(name));
    const theme = isDark ? "dark" : "neutral";
    if (theme === drawnTheme) return;
    drawnTheme = theme;

    const flowchart = { wrappingWidth: 240 };
    mermaid.initialize({ startOnLoad: false, suppressErrorRendering: true, theme, flowchart });
    for (const [index, { figure, source }] of diagrams.entries()) {
      try {
        figure.innerHTML = (await mermaid.render(`diagram-${theme}-${index}`, source)).svg;
      } catch (error) {
        figure.textContent = error.message;
      }
    }
  }

  const script = document.createElement("script");
  script.src = `${path_to_root}mermaid.min.js`;
  script.onload = () => {
    draw();
    new MutationObserver(draw).observe(document.documentElement, { attributeFilter: ["class"] });
  };
  document.head.append(script);
})();
