// The page that render.mjs draws: each panel at its place in Grafana's grid.

import { FieldType, createTheme, dateTime, getDisplayProcessor, toDataFrame } from "@grafana/data";
import { BigValue, GlobalStyles, PanelChrome, ThemeContext, TimeSeries } from "@grafana/ui";
import React from "react";
import { createRoot } from "react-dom/client";
import "uplot/dist/uPlot.min.css";

const theme = createTheme();
const [COLUMN_PX, ROW_PX, GAP_PX] = [70, 38, 8];

function frameOf(defaults, { name, values }, seriesIndex) {
  const number = (text) => (Number.isFinite(Number(text)) ? Number(text) : null);
  const custom = { drawStyle: "line", lineWidth: 1, showPoints: "never", ...defaults.custom };
  const config = { color: { mode: "palette-classic" }, ...defaults, custom, displayName: name };
  const frame = toDataFrame({
    fields: [
      { name: "Time", type: FieldType.time, config: { interval: 2000 }, values: values.map(([time]) => time * 1000) },
      { name, type: FieldType.number, config, values: values.map(([, value]) => number(value)) },
    ],
  });
  for (const field of frame.fields) {
    field.state = { seriesIndex };
    field.display = getDisplayProcessor({ field, theme });
  }
  return frame;
}

function Content({ panel, timeRange, width, height }) {
  const { defaults } = panel.fieldConfig;
  if (panel.type === "stat") {
    const config = { color: { mode: "thresholds" }, ...defaults };
    const display = getDisplayProcessor({ field: { type: FieldType.number, config }, theme });
    const last = panel.series[0]?.values.at(-1)[1];
    const value = display(last === undefined ? null : Number(last));
    return <BigValue {...{ width, height, theme, value }} colorMode="value" graphMode="none" />;
  }
  if (panel.series.length === 0) return <p>{defaults.noValue ?? "No data"}</p>;
  const frames = panel.series.map((series, at) => frameOf(defaults, series, at));
  const legend = { showLegend: true, displayMode: "list", placement: "bottom", calcs: [], ...panel.options.legend };
  return <TimeSeries {...{ width, height, frames, timeRange, legend }} timeZone="utc" />;
}

function Panel({ panel, timeRange }) {
  const { x, y, w, h } = panel.gridPos;
  return (
    <div style={{ position: "absolute", left: x * COLUMN_PX, top: y * ROW_PX }}>
      {panel.type === "row" ? (
        <h4>{panel.title}</h4>
      ) : (
        <PanelChrome title={panel.title} width={w * COLUMN_PX - GAP_PX} height={h * ROW_PX - GAP_PX}>
          {(width, height) => <Content {...{ panel, timeRange, width, height }} />}
        </PanelChrome>
      )}
    </div>
  );
}

window.draw = ({ panels, fromMs, toMs }) => {
  const raw = { from: dateTime(fromMs), to: dateTime(toMs) };
  const rows = Math.max(...panels.map(({ gridPos }) => gridPos.y + gridPos.h));
  createRoot(document.getElementById("root")).render(
    <ThemeContext.Provider value={theme}>
      <GlobalStyles />
      <div style={{ height: rows * ROW_PX, background: theme.colors.background.canvas }}>
        {panels.map((panel) => (
          <Panel key={panel.id} panel={panel} timeRange={{ ...raw, raw }} />
        ))}
      </div>
    </ThemeContext.Provider>,
  );
};
