// Asks for the run's state every second, and draws what has changed.
(() => {
  const find = (selector, within = document) => within.querySelector(selector);
  // Names come from records: they are set as text, never as markup.
  const make = (tag, text, ...classes) => {
    const element = Object.assign(document.createElement(tag), { textContent: text });
    element.classList.add(...classes);
    return element;
  };
  const select = find("select");
  let config, seen, grown, timer, busy;

  // A run that is stuck writes nothing, so the page counts.
  function count() {
    if (grown === undefined) return;
    const seconds = Math.round((performance.now() - grown) / 1000);
    const [value, unit] = seconds < 120 ? [seconds, "s"] : seconds < 7200 ? [Math.round(seconds / 60), "min"] : [Math.round(seconds / 3600), "h"];
    find(".age").textContent = `The record last grew ${value} ${unit} ago.`;
  }

  function choose({ runs, run, finished }) {
    if (select.length !== runs.length + 1) {
      const chosen = select.value;
      select.replaceChildren(new Option("the newest", ""), ...runs.map(({ key, name }) => new Option(name, key)));
      select.value = chosen;
    }
    select.parentElement.hidden = runs.length < 2;
    return runs.length < 2 || !finished ? "" : ` (${finished} of ${runs.length} runs finished)`;
  }

  function tell(state) {
    const among = choose(state);
    if (!state.run) return;
    document.title = `${state.progress}: ${state.folder}`;
    find("h1").textContent = state.name;
    find(".progress").textContent = state.progress + among;
    find("#answers").replaceChildren(
      ...state.answers.map(({ question, text, calls }) => {
        const card = make("div", "", ...(calls ? ["calls"] : []));
        card.append(make("dt", question), make("dd", text));
        return card;
      }),
    );
    find("#warnings").hidden = !state.warnings.length;
    find("#warnings ul").replaceChildren(...state.warnings.map((text) => make("li", text)));
    fill("#findings", state.findings);
    fill("#nodes", state.nodes);
  }

  // A row's class is the first word of its status.
  function fill(section, rows) {
    find(section).hidden = !rows.length;
    find(`${section} tbody`).replaceChildren(
      ...rows.map((cells) => {
        const row = make("tr", "", cells[1].split(" ")[0]);
        row.append(...cells.map((value) => make("td", value || "")));
        return row;
      }),
    );
  }

  // A chart is drawn out of sight and then takes the place of the last one: nothing flickers.
  async function draw(panels) {
    const place = find("#panels");
    while (place.children.length > panels.length) place.lastChild.remove();
    for (const [index, { title, spec, notes }] of panels.entries()) {
      let figure = place.children[index];
      if (!figure) {
        figure = document.createElement("figure");
        figure.append(make("figcaption", ""), make("div", "", "chart"), make("small", ""));
        place.append(figure);
      }
      const next = make("div", "", "chart", "next");
      find(".chart", figure).after(next);
      const { finalize } = await vegaEmbed(next, spec, { config, renderer: "svg", actions: false });
      const last = find(".chart", figure);
      last.finalize?.();
      last.remove();
      next.finalize = finalize;
      next.classList.remove("next");
      find("figcaption", figure).textContent = title;
      find("small", figure).textContent = notes.join(" ");
    }
  }

  // Undefined where nobody answers; null where nothing has changed.
  const ask = (path) => fetch(path).then((answer) => answer.json()).catch(() => undefined);

  async function look() {
    config ??= await ask("chart-config.json");
    const run = select.value;
    const asked = new URLSearchParams({ run, ...(seen?.run === run ? { seen: seen.version } : {}) });
    const state = await ask(`state.json?${asked}`);
    find("#lost").hidden = state !== undefined;
    if (state && config) {
      seen = { run, version: state.version };
      grown = performance.now() - 1000 * state.age;
      tell(state);
      await draw(state.panels ?? []);
    }
    count();
  }

  async function watch() {
    busy = true;
    await look();
    busy = false;
    timer = setTimeout(watch, 1000);
  }

  select.addEventListener("change", () => {
    if (busy) return; // it is asked for in a second
    clearTimeout(timer);
    watch();
  });
  watch();
})();
