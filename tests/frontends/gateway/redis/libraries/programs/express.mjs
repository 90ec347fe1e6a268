import express from "express";

const app = express();
// SETTINGS FROM THE MANUAL

const show = (req, res) => res.json({ user: req.session?.user, count: req.session?.count });

app.get("/login", (req, res, next) =>
  req.session.regenerate((error) => {
    if (error) return next(error);
    Object.assign(req.session, { user: req.query.user, count: 0 });
    show(req, res);
  }),
);
app.get("/add", (req, res) => {
  if (req.session.user) req.session.count++;
  show(req, res);
});
app.get("/show", show);
app.get("/logout", (req, res, next) =>
  req.session.destroy((error) => (error ? next(error) : show(req, res))),
);
app.listen(process.argv[2], "127.0.0.1");
