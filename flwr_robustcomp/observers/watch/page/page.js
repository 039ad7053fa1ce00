// Asks for the run's state every second, and draws what has changed.
(() => {
  const find = (selector, within = document) => within.querySelector(selector);
  // Names come from records: they are set as text, never as markup.
  const make = (tag, text, ...classes) => {
    const element = Object.assign(document.createElement(tag), { textContent: text });
    element.classList.add(...classes.filter(Boolean));
    return element;
  };
  const select = find("select");
  let config, listed, seen, grown, timer, busy;

  // A run that is stuck writes nothing, so the page counts.
  function count() {
    if (grown === undefined) return;
    const seconds = Math.round((performance.now() - grown) / 1000);
    const [value, unit] = seconds < 120 ? [seconds, "s"] : seconds < 7200 ? [Math.round(seconds / 60), "min"] : [Math.round(seconds / 3600), "h"];
    find(".age").textContent = `The record last grew ${value} ${unit} ago.`;
  }

  function choose({ runs, finished }) {
    if (listed !== JSON.stringify(runs)) {
      listed = JSON.stringify(runs);
      const chosen = select.value;
      select.replaceChildren(new Option("the newest", ""), ...runs.map(({ key, name }) => new Option(name, key)));
      select.value = runs.some(({ key }) => key === chosen) ? chosen : "";
    }
    select.parentElement.hidden = runs.length < 2;
    return runs.length < 2 || !finished ? "" : ` (${finished} of ${runs.length} runs finished)`;
  }

  const say = (selector, text) => Object.assign(find(selector), { textContent: text ?? "", hidden: !text });

  // What stands in for a run while the record has none.
  const NO_RUN = { progress: "", abandoned: [], answers: [], warnings: [], findings: [], nodes: [], panels: [] };

  function tell(state) {
    const among = choose(state);
    document.title = [state.status, state.progress, state.folder].filter(Boolean).join(": ");
    find("h1").textContent = state.name ?? (state.trouble ? state.folder : "Waiting for the first round");
    find(".progress").textContent = state.progress + among;
    find(".age").hidden = !state.run;
    say(".status", state.status).dataset.status = state.status ?? "";
    say("#trouble", state.trouble);
    const rounds = state.abandoned.map(([first, last]) => (first === last ? `round ${first}` : `rounds ${first} to ${last}`));
    say("#abandoned", rounds.length ? `Abandoned by a rollback, and counted nowhere: ${rounds.join("; ")}.` : "");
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

  // Vega measures a card only when the window resizes, but a card also changes with its neighbours and with a scroll bar.
  const cards = new ResizeObserver(() => requestAnimationFrame(() => window.dispatchEvent(new Event("resize"))));

  // A chart is drawn out of sight and then takes the place of the last one: nothing flickers.
  async function draw(panels) {
    const place = find("#panels");
    while (place.children.length > panels.length) {
      find(".chart", place.lastChild).finalize?.();
      cards.unobserve(place.lastChild);
      place.lastChild.remove();
    }
    while (place.children.length < panels.length) {
      const figure = place.appendChild(document.createElement("figure"));
      figure.append(make("figcaption", ""), make("div", "", "chart"), make("small", ""));
      cards.observe(figure);
    }
    for (const [index, { title, spec, notes }] of panels.entries()) {
      const figure = place.children[index];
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
      const whole = { ...NO_RUN, ...state };
      tell(whole);
      await draw(whole.panels);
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
