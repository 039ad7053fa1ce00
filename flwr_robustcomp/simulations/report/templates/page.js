// The report without this script is complete; with it charts answer to the pointer, and cells to a click.
(() => {
  const all = (selector, within = document) => [...within.querySelectorAll(selector)];
  const json = (element) => JSON.parse(element.textContent);
  const config = json(document.getElementById("chart-config"));
  const views = new WeakMap();

  // -- charts are drawn when they come into sight, so that a page of hundreds opens at once

  async function draw(box, spec, hidden) {
    const narrow = box.clientWidth < 440; // no room for names beside the lines: the legend has them
    const layer = narrow ? spec.layer.filter((one) => one.name !== "names") : spec.layer;
    const params = spec.params.map((one) => (one.name === "hidden" ? { ...one, value: hidden } : one));
    try {
      const { view } = await vegaEmbed(box, { ...spec, layer, params }, { config, renderer: "svg", actions: false });
      views.set(box, view);
    } catch (error) {
      if (!(error instanceof EvalError)) throw error; // a content policy that forbids it: the still picture stays
    }
  }

  const hiddenIn = (block) => all(".legend input:not(:checked)", block).map((input) => input.value);

  const watcher = new IntersectionObserver(
    (entries) => {
      for (const { target, isIntersecting } of entries) {
        if (!isIntersecting) continue;
        watcher.unobserve(target);
        draw(target, json(target.nextElementSibling), hiddenIn(target.closest(".block")));
      }
    },
    { rootMargin: "300px" },
  );
  all(".chart").forEach((box) => watcher.observe(box));

  document.addEventListener("change", ({ target }) => {
    const block = target.closest(".legend")?.closest(".block");
    if (!block) return;
    for (const box of all(".chart", block)) views.get(box)?.signal("hidden", hiddenIn(block)).run();
  });

  // -- filters

  const filters = document.querySelector(".filters");
  filters.hidden = false;
  filters.addEventListener("change", () => {
    for (const { name, value } of all("select", filters)) {
      for (const element of all(`[data-${name}]`)) {
        element.classList.toggle(`no-${name}`, value !== "" && element.dataset[name] !== value);
      }
    }
    window.dispatchEvent(new Event("resize")); // charts fit the room that the others left
  });

  // -- a cell of the heat map

  const dialog = document.querySelector("dialog");
  const make = (tag, text) => Object.assign(document.createElement(tag), { textContent: text });

  // A modal dialog covers all else, so the charts' one tooltip moves into it while it is open.
  const tooltip = Object.assign(document.createElement("div"), { id: "vg-tooltip-element", className: "vg-tooltip" });
  document.body.append(tooltip);

  function show(cell, own) {
    dialog.querySelector("h2").textContent = `${cell.title}, ${cell.final}`;
    const panels = dialog.querySelector(".panels");
    dialog.querySelector("dl").replaceChildren(...cell.configuration.flatMap(([name, value]) => [make("dt", name), make("dd", value)]));
    panels.replaceChildren();
    dialog.append(tooltip);
    dialog.showModal();
    history.pushState("cell", ""); // for Back to close it
    for (const [name, heading, only] of cell.panels) {
      const source = all(".chart").find((box) => box.dataset.name === `${own}-${name}`);
      const figure = document.createElement("figure");
      const box = document.createElement("div");
      figure.append(make("figcaption", heading), box);
      panels.append(figure);
      const others = only === null ? [] : all("input", source.closest(".block")).map((input) => input.value).filter((label) => label !== only);
      draw(box, json(source.nextElementSibling), others);
    }
  }

  for (const table of all(".heat")) {
    const cells = json(document.getElementById(table.dataset.cells));
    all("button", table).forEach((button, at) => button.addEventListener("click", () => show(cells[at], table.dataset.cells.split("-")[0])));
  }
  dialog?.addEventListener("close", () => {
    tooltip.classList.remove("visible");
    document.body.append(tooltip);
    if (history.state === "cell") history.back();
  });
  window.addEventListener("popstate", () => dialog?.close());
  dialog?.addEventListener("click", ({ target }) => target === dialog && dialog.close());
  all(".scripted").forEach((element) => (element.hidden = false));
})();
